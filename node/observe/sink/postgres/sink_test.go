//go:build e2e

package postgres

import (
	"bytes"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"io"
	"math"
	"net"
	"net/http/httptest"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"trivet/internal/rows/pgdb"
	"trivet/rowset"
	"trivet/test/kit/pgtest"
)

func TestSink(t *testing.T) {
	server := pgtest.Run(t)
	// The tests mostly wait, so they all run at once, regardless of -parallel.
	var wg sync.WaitGroup
	defer wg.Wait()
	for name, test := range map[string]func(*fixture){
		"values": testValues, "many nodes": testManyNodes, "overlapping processes": testOverlap, "dropped tables": testDroppedTables,
		"failing modules": testFailingModules, "outage": testOutage, "wiped and restored nodes": testRestoredNode, "TLS": testTLS,
		"newer tables":         testNewerTables,
		"lost commit response": func(f *fixture) { testStall(f, "UPDATE trivet_cursors") },
		"abandoned COPY":       func(f *fixture) { testStall(f, "PGCOPY") },
	} {
		wg.Go(func() { t.Run(name, func(t *testing.T) { test(newFixture(t, server)) }) })
	}
}

func testValues(f *fixture) {
	n := f.newNode(`it's\`, f.TempDir())
	deep := strings.Repeat("[", 9000) + strings.Repeat("]", 9000)
	cases := []struct {
		typ    rowset.Type
		values []rowset.Value
		want   string
	}{
		{rowset.Uint, []rowset.Value{number(0), number(1e8), {}, number(math.MaxUint64)}, "0 100000000  18446744073709551615"},
		{rowset.Int, []rowset.Value{number(1 << 63)}, "-9223372036854775808"},
		{rowset.Duration, []rowset.Value{number(1002), {}, number(math.MaxUint64 - 2000)}, "00:00:00.000001  -00:00:00.000002"},
		{rowset.Float, []rowset.Value{number(math.Float64bits(0.1)), number(math.MaxUint64)}, "0.1 NaN"},
		{rowset.Bool, []rowset.Value{number(0), number(256)}, "f t"},
		{rowset.Time, []rowset.Value{number(0), number(1 << 63)}, "1970-01-01 00:00:00+00 1677-09-21 00:12:43.145225+00"},
		{rowset.Text, []rowset.Value{text("é\x00\xff\xed\xa0\x80\t")}, `é\x00\xff\xed\xa0\x80` + "\t"},
		{rowset.Stack, []rowset.Value{text("a;\xff")}, `a;\xff`},
		{rowset.Bytes, []rowset.Value{text("\x00\xff"), text("")}, `\x00ff \x`},
		{rowset.IP, []rowset.Value{text("\x0a\x00\x00\x01"), text("\xfe\x80" + strings.Repeat("\x00", 14))}, "10.0.0.1 fe80::"},
		{
			rowset.JSON,
			[]rowset.Value{
				text(`{"a":[1.5e2,"\ud83d\ude00\\u0000"]}`), text(`["\u0000"]`), text(`"\ud800"`), text(`"\udc00\ud800"`),
				text("1e999999"), text("\"\xff\""), text(""), text(deep),
			},
			`{"a": [150, "😀\\u0000"]} "[\"\\u0000\"]" "\"\\ud800\"" "\"\\udc00\\ud800\"" "1e999999" "\"\\xff\"" "" "` + deep + `"`,
		},
	}
	for _, c := range cases {
		n.write("all-types", rowset.Column{Name: "Of_" + string(c.typ), Type: c.typ}, c.values...)
	}
	for _, name := range []string{"xmin", "select", strings.Repeat("x", pgdb.MaxIdentifier)} {
		n.write("user", rowset.Column{Name: name, Type: rowset.Int}, number(1))
		n.write("user", rowset.Column{Name: name, Type: rowset.Text}, text("one"))
	}
	n.start().awaitExport("all-types")
	offset := 0
	for _, c := range cases {
		f.want(fmt.Sprintf(`SELECT of_%s FROM all_types ORDER BY trivet_row OFFSET %d LIMIT %d`, c.typ, offset, len(c.values)), c.want)
		offset += len(c.values)
	}
	f.want(`SELECT DISTINCT time, trivet_nanos, node FROM all_types`, `2023-11-14 22:13:20.123456+00 789 it's\`)
	f.want(`SELECT of_duration$nanos FROM all_types WHERE of_duration$nanos IS NOT NULL ORDER BY trivet_row`, "2 -1")
	n.write("all_types", counter, number(1))
	n.awaitError("all_types", "holds the rows of all-types")
	n.awaitExport("user")
	f.want(`SELECT count(*), max(xmin$int8), max("select"), max(select$text) FROM "user"`, "6 1 1 one")
}

func testManyNodes(f *fixture) {
	var nodes []*node
	for i := range 6 {
		n := f.newNode(fmt.Sprint("node-", i), f.TempDir())
		n.write("m", counter, number(1))
		n.write("m", rowset.Column{Name: "n", Type: rowset.Text}, text("one"))
		n.write("m", rowset.Column{Name: fmt.Sprint("own", i), Type: rowset.Int}, number(1))
		nodes = append(nodes, n)
	}
	for _, n := range nodes {
		n.start()
	}
	for _, n := range nodes {
		n.awaitExport("m")
	}
	f.want("SELECT count(*), count(DISTINCT node), count(n), count(n$text), count(own5) FROM m", "18 6 6 6 1")
}

func testOverlap(f *fixture) {
	n := f.newNode("node", f.TempDir()).start()
	other := (&node{TB: f.TB, cfg: n.cfg}).start()
	for i := range uint64(5) {
		n.write("m", counter, number(i))
		n.awaitExport("m")
		other.awaitExport("m")
	}
	f.want("SELECT n FROM m ORDER BY n", "0 1 2 3 4")
}

func testDroppedTables(f *fixture) {
	n := f.newNode("node", f.TempDir()).start()
	for i, step := range []struct{ change, query, want string }{
		{"SELECT", "SELECT n FROM m", "0"},
		{"DROP TABLE trivet_cursors", "SELECT n FROM m ORDER BY n", "0 1"},
		{"DROP TABLE m", "SELECT n FROM m", "2"},
		{"ALTER TABLE m ALTER n TYPE float8", "SELECT max(n), max(n$numeric) FROM m", "2 3"},
		// As after a failover to a replica that lags.
		{"DROP TABLE m; UPDATE trivet_cursors SET next_row = 3", "SELECT n FROM m ORDER BY n", "2 3 4"},
	} {
		f.query(step.change)
		n.write("m", counter, number(uint64(i)))
		n.awaitExport("m")
		f.want(step.query, step.want)
	}
}

func testFailingModules(f *fixture) {
	f.query("CREATE TABLE orders (id int); CREATE TABLE a (trivet_row int8); CREATE TABLE b (trivet_row int8)")
	locker := f.connect()
	check(f, locker.Exec(f.Context(), "BEGIN; LOCK a, b").Close())
	n := f.newNode("node", f.TempDir())
	for _, module := range []string{"orders", "a", "b"} {
		n.write(module, counter, number(1))
	}
	n.start().awaitError("orders", "not created by trivet")
	n.awaitError("a", "lock timeout")
	n.write("healthy", counter, number(1))
	n.awaitExport("healthy")
	check(f, locker.Exec(f.Context(), "COMMIT").Close())
	n.awaitExport("a")
	f.want("SELECT a.n, healthy.n FROM a, healthy", "1 1")
}

func testNewerTables(f *fixture) {
	n := f.newNode("node", f.TempDir())
	n.write("m", counter, number(1))
	n.start().awaitExport("m")
	f.query("COMMENT ON TABLE trivet_cursors IS 'format-version 2'")
	n.write("m", rowset.Column{Name: "other", Type: rowset.Uint}, number(2))
	n.awaitError("m", "it has version 2, and this build reads up to version 1")
	f.want("SELECT n, next_row FROM m, trivet_cursors", "1 2")
	f.query("COMMENT ON TABLE trivet_cursors IS 'the words of an administrator'")
	n.awaitExport("m")
	f.want("SELECT other FROM m WHERE trivet_row = 2", "2")
}

func testOutage(f *fixture) {
	n := f.newNode("node", f.TempDir())
	n.setURL(strings.Replace(f.url, f.server.Password, "hunter2", 1))
	n.write("m", counter, number(1), number(2))
	_, _, err := n.cfg.Store.Purge("m")
	check(f, err)
	n.write("m", counter, number(3))
	if s := n.start().awaitError("m", "password authentication"); s.Dropped != 2 || s.Pending != 1 || s.Lag <= 0 || strings.Contains(s.Err.Error(), "hunter2") {
		f.Errorf("Status() = %+v, want 2 dropped rows, 1 pending and no password", s)
	}
	n.setURL(f.url)
	if s := n.awaitExport("m"); s.Dropped != 2 || s.Written != 1 || s.Lag != 0 {
		f.Errorf("Status() = %+v, want 2 dropped rows and 1 written", s)
	}
	f.want("SELECT n, trivet_row, skipped_rows FROM m, trivet_cursors", "3 3 2")
}

func testRestoredNode(f *fixture) {
	run := func(dir string, values ...rowset.Value) {
		n := f.newNode("node", dir)
		n.write("m", counter, values...)
		n.start().awaitExport("m")
		n.stop()
		check(f, n.cfg.Store.Close())
	}
	dir, backup := f.TempDir(), f.TempDir()
	run(dir, number(1))
	check(f, os.CopyFS(backup, os.DirFS(dir)))
	run(dir, number(2), number(3))
	run(backup, number(4))
	run(f.TempDir(), number(5))
	f.want("SELECT n FROM m ORDER BY n", "1 2 3 4 5")
	f.want("SELECT count(DISTINCT (trivet_store, trivet_row)) FROM m", "5")
}

type writerFunc func([]byte) (int, error)

func (w writerFunc) Write(p []byte) (int, error) { return w(p) }

// testStall exports through a proxy that goes silent on one connection after it has
// forwarded the trigger, and keeps that connection to the server open.
func testStall(f *fixture, trigger string) {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	check(f, err)
	var triggered atomic.Bool
	var wg sync.WaitGroup
	f.Cleanup(func() { ln.Close(); wg.Wait() })
	forward := func(to, from net.Conn, silent *atomic.Bool) {
		_, _ = io.Copy(writerFunc(func(p []byte) (int, error) {
			if silent.Load() {
				return len(p), nil
			}
			if bytes.Contains(p, []byte(trigger)) && !triggered.Swap(true) {
				silent.Store(true)
				_, err := to.Write(bytes.TrimSuffix(p, []byte("c\x00\x00\x00\x04"))) // CopyDone
				return len(p), err
			}
			return to.Write(p)
		}), from)
		if silent.Load() {
			<-f.Context().Done()
		}
		to.Close()
	}
	wg.Go(func() {
		for {
			client, err := ln.Accept()
			if err != nil {
				return
			}
			if server, err := net.Dial("tcp", f.server.Addr); err == nil {
				silent := new(atomic.Bool)
				wg.Go(func() { forward(server, client, silent) })
				wg.Go(func() { forward(client, server, silent) })
			}
		}
	})
	n := f.newNode("node", f.TempDir())
	n.cfg.timeout = 3 * time.Second
	n.setURL(strings.Replace(f.url, f.server.Addr, ln.Addr().String(), 1))
	n.write("m", counter, number(1), number(2))
	n.start().awaitError("m", "no response")
	if s := n.awaitExport("m"); s.Written != 2 || !triggered.Load() {
		f.Errorf("Status() = %+v, stalled: %t; want 2 written rows", s, triggered.Load())
	}
	f.want("SELECT n FROM m ORDER BY n", "1 2")
}

func testTLS(f *fixture) {
	web := httptest.NewTLSServer(nil) // for its certificate, which covers 127.0.0.1
	web.Close()
	key, err := x509.MarshalPKCS8PrivateKey(web.TLS.Certificates[0].PrivateKey)
	check(f, err)
	_, err = f.server.WriteFile("data/server.key", pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key}))
	check(f, err)
	n := f.newNode("node", f.TempDir())
	n.cfg.CAFile, err = f.server.WriteFile("data/server.crt", pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: web.Certificate().Raw}))
	check(f, err)
	n.setURL(strings.NewReplacer("127.0.0.1", "localhost", "disable", "prefer").Replace(f.url))
	n.write("m", counter, number(1))
	n.start().awaitError("m", "refused TLS")
	f.query("ALTER SYSTEM SET ssl = on")
	f.query("SELECT pg_reload_conf()")
	n.awaitError("m", "not localhost")
	n.setURL(f.url)
	n.awaitExport("m")
	f.want("SELECT bool_or(ssl) FROM pg_stat_ssl", "t")
}
