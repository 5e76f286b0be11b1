//go:build e2e

package postgres

import (
	"crypto/rand"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"trivet/internal/rows/pgdb"
	"trivet/node/observe/sink"
	"trivet/node/observe/store"
	"trivet/rowset"
	"trivet/test/kit/pgtest"
	"trivet/test/kit/wait"
)

func check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// A fixture is one test's schema on a shared server.
type fixture struct {
	testing.TB
	server *pgtest.Server
	url    string
	conn   *pgconn.PgConn
}

func newFixture(t testing.TB, server *pgtest.Server) *fixture {
	schema := "s" + strings.ToLower(rand.Text())
	f := &fixture{TB: t, server: server, url: server.URL + "&timezone=UTC&search_path=" + schema}
	f.conn = f.connect()
	f.query("CREATE SCHEMA " + schema)
	return f
}

func (f *fixture) connect() *pgconn.PgConn {
	c, err := pgconn.Connect(f.Context(), f.url)
	check(f, err)
	f.Cleanup(func() { c.Conn().Close() })
	return c
}

// query returns all values of the result, separated by spaces.
func (f *fixture) query(sql string) string {
	f.Helper()
	results, err := f.conn.Exec(f.Context(), sql).ReadAll()
	check(f, err)
	var values []string
	for _, row := range results[0].Rows {
		for _, v := range row {
			values = append(values, string(v))
		}
	}
	return strings.Join(values, " ")
}

func (f *fixture) want(sql, want string) {
	f.Helper()
	if got := f.query(sql); got != want {
		f.Errorf("%s\n got: %.500s\nwant: %.500s", sql, got, want)
	}
}

// A node is a store with a sink.
type node struct {
	testing.TB
	cfg  Config
	sink *Sink
	stop func()
}

// newNode returns a node whose sink is not started yet.
func (f *fixture) newNode(name, dir string) *node {
	logger := slog.New(slog.NewTextHandler(f.Output(), nil))
	store, err := store.Open(dir, store.Options{Export: true, Logger: logger})
	check(f, err)
	f.Cleanup(func() { check(f, store.Close()) })
	n := &node{TB: f.TB, cfg: Config{Node: name, Store: store, Logger: logger, Settings: pgdb.Settings{URLFile: filepath.Join(f.TempDir(), "url")}}}
	n.setURL(f.url)
	return n
}

func (n *node) setURL(url string) { check(n, os.WriteFile(n.cfg.URLFile, []byte(url), 0o600)) }

func (n *node) start() *node {
	n.sink = New(n.cfg)
	n.stop = sync.OnceFunc(n.sink.Close)
	n.Cleanup(n.stop)
	return n
}

// write stores rows that consist of a time and one column.
func (n *node) write(module string, c rowset.Column, values ...rowset.Value) {
	b := rowset.Block{Columns: rowset.Columns{{Name: "time", Type: rowset.Time}, c}, Len: len(values)}
	for _, v := range values {
		b.Data = rowset.AppendValue(rowset.AppendNumber(b.Data, 1_700_000_000_123_456_789), c.Type, v)
	}
	n.cfg.Store.Open(sink.Schema{Module: module, Columns: b.Columns}).Append(b)
	n.cfg.Store.Flush()
}

var counter = rowset.Column{Name: "n", Type: rowset.Uint}

func number(n uint64) rowset.Value { return rowset.Value{Number: n, Valid: true} }
func text(s string) rowset.Value   { return rowset.Value{Bytes: []byte(s), Valid: true} }

func (n *node) await(module string, done func(sink.Status) bool) (s sink.Status) {
	n.Helper()
	wait.For(n, time.Minute, "the status of "+module+" changes", func() error {
		if s = n.sink.Status()[module]; !done(s) {
			return fmt.Errorf("%+v", s)
		}
		return nil
	})
	return s
}

func (n *node) awaitExport(module string) sink.Status {
	n.Helper()
	return n.await(module, func(s sink.Status) bool { return s.Pending == 0 && s.Err == nil })
}

func (n *node) awaitError(module, want string) sink.Status {
	n.Helper()
	return n.await(module, func(s sink.Status) bool { return s.Err != nil && strings.Contains(s.Err.Error(), want) })
}
