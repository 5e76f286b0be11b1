//go:build linux

package files

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/ncruces/go-sqlite3"

	"trivet/client"
	"trivet/cluster/kubernetes/bootstrap"
	"trivet/internal/auth/pki"
	"trivet/internal/auth/provision"
	"trivet/internal/format"
	"trivet/internal/module/modbundle"
	"trivet/local/requests/inspector"
	"trivet/node"
	"trivet/node/module/eventfile"
	"trivet/node/module/instance"
	"trivet/node/observe/sink"
	"trivet/node/observe/store"
	"trivet/rowset"
	ft "trivet/test/kit/formattest"
	"trivet/test/kit/released"
)

const refusal = "was written by a newer trivet: it has version 9, and this build reads up to version"

// hashFiles returns the fingerprint of each file under dir.
func hashFiles(dir string) map[string]string {
	all := make(map[string]string)
	ft.Check(filepath.WalkDir(dir, func(path string, e fs.DirEntry, err error) error {
		if err == nil && !e.IsDir() {
			all[path] = pki.Fingerprint(readFile(path))
		}
		return err
	}))
	return all
}

// A change makes the released files in the working directory look like those of another build.
type change func()

func markDir(dir string) change {
	return func() { ft.Check(os.WriteFile(filepath.Join(dir, format.FileName), []byte("9\n"), 0o600)) }
}

// insertAfter inserts text after the first mark in a file that matches pattern.
func insertAfter(pattern, mark, text string) change { return replaceFirst(pattern, mark, mark+text) }

// replaceFirst replaces the first occurrence of old in a file that matches pattern.
func replaceFirst(pattern, old, text string) change {
	return func() {
		path := ft.Must(filepath.Glob(pattern))[0]
		ft.Check(os.WriteFile(path, bytes.Replace(readFile(path), []byte(old), []byte(text), 1), 0o600))
	}
}

// alterRows runs SQL on a database of rows. With crash, the changes stay in the write-ahead log.
func alterRows(sql string, crash bool) change {
	return func() {
		db := ft.Must(sqlite3.Open("all.db"))
		ft.Must(db.Config(sqlite3.DBCONFIG_NO_CKPT_ON_CLOSE, crash))
		ft.Check(db.Exec("PRAGMA locking_mode = EXCLUSIVE;" + sql))
		ft.Check(db.Close())
	}
}

// useRows does what a node does with the rows of a running module, and returns the module's error.
func useRows(ctx context.Context) error {
	s := openStore(".")
	b := sampleRows(rowset.Columns{{Name: "time", Type: rowset.Time}}, 1)
	s.Open(sink.Schema{Module: "all", Columns: b.Columns}).Append(b)
	s.RecordStart("all")
	err := s.Scan(ctx, "all", store.Range{}, func(uint64, rowset.Block) error { return nil })
	return errors.Join(s.Status()["all"].Err, err, s.Close())
}

func second[T any](_ T, err error) error { return err }

func TestUnknownFilesAreRefusedAndKept(t *testing.T) {
	const unknownLayout = "a layout that this build does not know"
	newerHAR := replaceFirst(harFile, `"version": 1,`, `"version": 9, "port": {"of": "another type"},`)
	for name, c := range map[string]struct {
		format string
		change change
		use    func(context.Context) error
		want   string
	}{
		"CA": {"pki", markDir("ca"), func(context.Context) error {
			return second(provision.Init(provision.Options{Dir: ".", Cluster: "prod", Clients: []string{"new"}}, time.Now()))
		}, refusal},
		"credentials": {"pki", markDir("clients/dana"), func(context.Context) error { return second(pki.OpenSource("clients/dana")) }, refusal},
		"enrollment":  {"pki", markDir("nodes/node-1"), func(ctx context.Context) error { return second(pki.Obtain(ctx, "nodes/node-1", nil)) }, refusal},
		"Secret": {"secret", insertAfter("ca.json", "{", `"format-version": "OQ==",`), func(ctx context.Context) error {
			return second(bootstrap.Open(ctx, bootstrap.Config{DataDir: "."}))
		}, refusal},
		"node": {"home", markDir(devDir + "/node-1"), func(ctx context.Context) error {
			cfg := ft.Must(node.LoadConfig(devDir + "/node-1.yaml"))
			cfg.StateDir = devDir + "/node-1"
			return node.Run(ctx, cfg)
		}, refusal},
		"contexts": {"home", insertAfter(cliDir+"/config.yaml", "", "formatVersion: 9\nnewKey: 1\n"), func(context.Context) error {
			return second(client.LoadFile(cliDir + "/config.yaml"))
		}, refusal},
		"history": {"home", replaceFirst(cliDir+"/requests/*-?", `"Version":1,`, `"Version":9,"ID":"of another type",`), func(ctx context.Context) error {
			return second(inspector.Open(ctx, cliDir).List(ctx, ""))
		}, refusal},
		"HAR": {"home", newerHAR, func(ctx context.Context) error {
			_, _, err := inspector.Open(ctx, cliDir).LoadFile(bytes.NewReader(readFile(harFile)), harFile, inspector.FileOptions{})
			return err
		}, refusal},
		"HAR to replace": {"home", newerHAR, func(context.Context) error { return second(inspector.NewHARFile(cliDir, harFile)) }, "already exists"},
		"bundle": {"module", func() {}, func(context.Context) error {
			var raw bytes.Buffer
			w := tar.NewWriter(&raw)
			ft.Check(w.WriteHeader(&tar.Header{Name: format.FileName, Size: 1}))
			ft.Must(w.Write([]byte("9")))
			ft.Check(w.Flush())
			return second(modbundle.Open(append(raw.Bytes(), readFile("exits.trivet")...)))
		}, refusal},
		"guest": {"module", func() {}, func(ctx context.Context) error {
			b := ft.Must(modbundle.Open(readFile("exits.trivet")))
			const returns = "\x04\x00\x41%c\x0b" // the body of trivet_abi
			b.Wasm = bytes.Replace(b.Wasm, fmt.Appendf(nil, returns, 2), fmt.Appendf(nil, returns, 9), 1)
			events := ft.Must(eventfile.NewReader(bytes.NewReader(readFile("exits.events")), b))
			return second(instance.Replay(ctx, instance.Config{Bundle: b, Sink: func(int, rowset.Block) {}}, events))
		}, refusal},
		"events": {"module", func() {}, func(context.Context) error {
			var file bytes.Buffer
			z := gzip.NewWriter(&file)
			ft.Must(io.WriteString(z, "trivet events 9\nanything"))
			ft.Check(z.Close())
			return second(eventfile.NewReader(bytes.NewReader(file.Bytes()), ft.Must(modbundle.Open(readFile("exits.trivet")))))
		}, refusal},
		"rows":                    {"rows", alterRows("PRAGMA user_version = 9", false), useRows, refusal},
		"rows after a crash":      {"rows", alterRows("PRAGMA user_version = 9", true), useRows, refusal},
		"rows, renamed column":    {"rows", alterRows("ALTER TABLE blocks RENAME written TO saved", false), useRows, unknownLayout},
		"rows, missing column":    {"rows", alterRows("ALTER TABLE blocks DROP checksum", false), useRows, unknownLayout},
		"rows, renamed table":     {"rows", alterRows("ALTER TABLE state RENAME TO meta", false), useRows, unknownLayout},
		"rows, unknown member":    {"rows", alterRows("UPDATE state SET document = json_set(document, '$.new', 1)", false), useRows, unknownLayout},
		"rows, member's new type": {"rows", alterRows("UPDATE state SET document = json_set(document, '$.index', 1)", false), useRows, unknownLayout},
	} {
		t.Run(name, func(t *testing.T) {
			t.Chdir(ft.Copy(t, released.Last(), c.format))
			c.change()
			before := hashFiles(".")
			if err := c.use(t.Context()); !strings.Contains(fmt.Sprint(err), c.want) {
				t.Errorf("got %v, want %q", err, c.want)
			}
			if diff := cmp.Diff(before, hashFiles(".")); diff != "" {
				t.Errorf("the files have changed (-before +after):\n%s", diff)
			}
		})
	}
}

func TestRowsSurviveAddedColumns(t *testing.T) {
	// The file has 6 rows, and useRows adds 3 unless the new column needs a value.
	for constraint, want := range map[string]string{"": "9 6 1", "CHECK (first < 7 OR new IS NOT NULL)": "6 6 1"} {
		t.Run(constraint, func(t *testing.T) {
			t.Chdir(ft.Copy(t, released.Last(), "rows"))
			alterRows("ALTER TABLE blocks ADD new "+constraint+"; UPDATE blocks SET new = 1; ALTER TABLE state ADD new; UPDATE state SET new = 1", false)()
			err := useRows(t.Context())
			db := ft.Must(sqlite3.Open("all.db"))
			defer db.Close()
			stmt, _, prepareErr := db.Prepare("SELECT sum(count) || ' ' || sum(count * new) || ' ' || (SELECT new FROM state) FROM blocks")
			ft.Check(prepareErr)
			defer stmt.Close()
			stmt.Step()
			if got := stmt.ColumnText(0); got != want {
				t.Errorf("rows, old rows and the state's new column = %q, want %q; the store's error: %v", got, want, err)
			}
		})
	}
}
