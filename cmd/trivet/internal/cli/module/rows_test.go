//go:build linux

package module

import (
	"context"
	"encoding/binary"
	"errors"
	"io"
	"log/slog"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/cli/clitest"
	"trivet/internal/modbundle"
	"trivet/internal/pki"
	"trivet/internal/render"
	"trivet/node/module/deploy"
	"trivet/node/module/rowapi"
	"trivet/node/module/sink"
	"trivet/node/module/sink/sqlite"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/test/wait"
)

// rowNode is a node that serves module rows through the fake manager.
type rowNode struct {
	t    *testing.T
	rows *sink.Router
	runs rowapi.Runs
	stop func()
}

// addRowNode adds a node, replacing any with the same name.
func addRowNode(fx *clitest.Fixture, name string) *rowNode {
	fx.T.Helper()
	dir := filepath.Join(fx.T.TempDir(), name)
	fx.Manager.Issue(pki.RoleNode, name, dir)
	certs, err := pki.OpenSource(dir)
	if err != nil {
		fx.T.Fatal(err)
	}
	n := &rowNode{t: fx.T}
	store, err := sqlite.Open(filepath.Join(fx.T.TempDir(), "rows.db"), sqlite.Options{Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		fx.T.Fatal(err)
	}
	n.rows = sink.NewRouter(map[string]sink.Sink{sqlite.Name: store}, slog.New(slog.DiscardHandler))
	fx.Manager.Change(func() {
		fx.Manager.Nodes = slices.DeleteFunc(fx.Manager.Nodes, func(n *operatorv1.Node) bool { return n.GetName() == name })
	})
	ln := fx.Manager.AddNode(name, true)
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() {
		ended <- rowapi.New(rowapi.Config{Router: n.rows, Store: store, Runs: &n.runs, Logger: slog.New(slog.DiscardHandler)}).Serve(ctx, ln, certs)
	}()
	stopped := false
	n.stop = func() {
		if stopped {
			return
		}
		stopped = true
		cancel()
		n.rows.Close()
		if err := errors.Join(<-ended, store.Close()); err != nil {
			fx.T.Error(err)
		}
	}
	fx.T.Cleanup(n.stop)
	return n
}

// idle is a running module that does nothing.
type idle struct{ deploy.Running }

func (idle) Done() <-chan struct{} { return nil }

// start registers a running module with the given columns and returns its table.
func (n *rowNode) start(columns ...string) *sink.Table {
	m := &modbundle.Manifest{Name: "exits"}
	for _, c := range columns {
		m.Columns = append(m.Columns, modbundle.Column{Name: c, Type: "u64"})
	}
	_, err := n.runs.Track(func(context.Context, *modbundle.Bundle) (deploy.Running, error) { return idle{}, nil })(context.Background(), &modbundle.Bundle{Manifest: m})
	if err != nil {
		n.t.Fatal(err)
	}
	return n.rows.Table(sink.NewSchema(m, nil))
}

func numbers(all ...uint64) (row []byte) {
	for _, n := range all {
		row = binary.NativeEndian.AppendUint64(row, n)
	}
	return row
}

func TestModuleWatchFollowsAllNodes(t *testing.T) {
	t.Parallel()
	fx := clitest.New(t, 1, newTestCommand)
	a, b := addRowNode(fx, "a"), addRowNode(fx, "b")
	onA := a.start("pid", "code")
	run := fx.Start("module", "watch", "exits", "--context", "shop-operator", "--filter", "pid>10")
	line := func(want string) {
		t.Helper()
		if got, ok := run.Out.Next(20 * time.Second); !ok || strings.Join(strings.Fields(got), " ") != want {
			t.Fatalf("line = %q, want %q; stderr: %s", got, want, run.Err)
		}
	}
	// appendUntilSeen repeats a row until it is printed, since the watch misses rows
	// appended before it connects.
	appendUntilSeen := func(table *sink.Table, row []byte, want string) {
		t.Helper()
		for {
			table.Append(row)
			if got, ok := run.Out.Next(50 * time.Millisecond); ok {
				if strings.HasPrefix(got, "NODE") {
					continue
				}
				if strings.Join(strings.Fields(got), " ") != want {
					t.Fatalf("line = %q, want %q", got, want)
				}
				break
			}
		}
		for ok := true; ok; _, ok = run.Out.Next(200 * time.Millisecond) {
		}
	}
	waitStderr := func(want string) {
		t.Helper()
		wait.Until(t, "stderr contains "+want, func() bool { return strings.Contains(run.Err.String(), want) })
	}
	appendUntilSeen(onA, numbers(11, 1), "a 11 1")
	onB := b.start("pid", "signal") // a different version adds a column
	appendUntilSeen(onB, numbers(12, 2), "b 12 - 2")
	onA.Append(numbers(10, 0, 13, 3))
	line("a 13 3 -")

	b.stop()
	waitStderr("node b disconnected")
	onA.Append(numbers(14, 4))
	line("a 14 4 -")
	b = addRowNode(fx, "b")
	onB = b.start("pid")
	waitStderr("node b connected")
	onB.Append(numbers(15))
	line("b 15 - -")
	run.Interrupt()
	if code := run.Wait(); code != render.ExitInterrupt {
		t.Errorf("exit %d: %s", code, run.Err)
	}
}

func TestModuleQueryMergesNodes(t *testing.T) {
	t.Parallel()
	fx := clitest.New(t, 1, newTestCommand)
	for name, n := range map[string]*rowNode{"a": addRowNode(fx, "a"), "b": addRowNode(fx, "b")} {
		table := n.start("pid")
		table.Append(numbers(1, 2, 3))
		if name == "b" {
			table.Append(make([]byte, 16<<20)) // overflows the queue
		}
		wait.Until(t, "rows are written", func() bool { return n.rows.Stats(sqlite.Name, "exits").Written > 0 })
	}
	fx.Manager.AddNode("closed", false)
	fx.Manager.Change(func() { fx.Manager.Nodes = append(fx.Manager.Nodes, &operatorv1.Node{Name: "other", Connected: true}) }) // runs no modules
	query := func(sql string, args ...string) (out, stderr string, code int) {
		t.Helper()
		return fx.Run(append([]string{"module", "query", sql, "--context", "shop-operator"}, args...)...)
	}
	out, stderr, code := query("SELECT pid, pid * 2 AS twice FROM exits WHERE pid > 1", "--max-rows", "1")
	want := "NODE  PID  TWICE\na     2    4\nb     2    4\n"
	if code != render.ExitFailure || out != want {
		t.Errorf("exit %d, %s", code, cmp.Diff(want, out))
	}
	for _, want := range []string{"no result from node closed: ", "result from node a truncated", "2097152 rows of exits were dropped on node b"} {
		if !strings.Contains(stderr, want) {
			t.Errorf("stderr does not contain %q: %s", want, stderr)
		}
	}
	if strings.Contains(stderr, "other") || strings.Contains(stderr, "on node a") {
		t.Errorf("unexpected warnings: %s", stderr)
	}
	if out, stderr, code := query("SELECT count(*) AS n FROM exits", "--node", "a", "-o", "jsonl"); code != 0 || out != `{"n":3,"node":"a"}`+"\n" || stderr != "" {
		t.Errorf("exit %d, %s%s", code, out, stderr)
	}
	want = `{"n":1,"n_2":2,"node":"a","node_2":3}` + "\n"
	if out, stderr, _ := query("SELECT 1 AS n, 2 AS n, 3 AS node", "--node", "a", "-o", "jsonl"); out != want {
		t.Errorf("duplicate column names: got %s%s, want %s", out, stderr, want)
	}
	for _, tt := range []struct {
		sql, node, text string
		code            int
	}{
		{"SELECT * FROM none", "a", "no such table: none", render.ExitUsage},
		{"SELECT randomblob(200000000)", "a", "Error: query exceeded", render.ExitUnavailable},
		{"SELECT 1", "none", `node "none" not found`, render.ExitNotFound},
		{"SELECT 1", "closed", "query failed on every node", render.ExitUnavailable},
	} {
		if _, stderr, code := query(tt.sql, "--node", tt.node); code != tt.code || !strings.Contains(stderr, tt.text) {
			t.Errorf("%s on %s: exit %d, %s", tt.sql, tt.node, code, stderr)
		}
	}
}

func TestModuleWatchFailsIfModuleNeverRuns(t *testing.T) {
	t.Parallel()
	fx := clitest.New(t, 1, newTestCommand)
	addRowNode(fx, "a")
	if _, stderr, code := fx.Run("module", "watch", "typo", "--for", "200ms", "--context", "shop-operator"); code == 0 {
		t.Errorf("exit 0, want a failure: %s", stderr)
	}
}

func TestRowTableReturnsWriteErrors(t *testing.T) {
	_, out := io.Pipe()
	out.Close()
	table := RowTable{App: &cli.App{Out: out}, Columns: []modbundle.Column{nodeColumn}}
	for range 2 { // with and without the header
		if err := table.Print([]any{"a"}); !errors.Is(err, io.ErrClosedPipe) {
			t.Errorf("Print() = %v, want %v", err, io.ErrClosedPipe)
		}
	}
}
