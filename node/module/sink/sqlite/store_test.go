package sqlite

import (
	"encoding/binary"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"go.uber.org/goleak"

	"trivet/internal/modbundle"
	"trivet/node/module/sink"
	"trivet/test/wait"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const module = "exec-snoop"

// numberBatch returns a batch whose first column, n, holds count consecutive numbers.
func numberBatch(module string, first, count int, extra ...modbundle.Column) sink.Batch {
	columns := append([]modbundle.Column{{Name: "n", Type: "u64"}}, extra...)
	b := sink.Batch{Schema: sink.NewSchema(&modbundle.Manifest{Name: module, Columns: columns}, nil)}
	b.Data = make([]byte, count*b.Layout.Size)
	for i := range count {
		binary.NativeEndian.PutUint64(b.Data[i*b.Layout.Size:], uint64(first+i))
	}
	return b
}

// tempPath contains characters that are special in a URI.
func tempPath(t *testing.T) string { return filepath.Join(t.TempDir(), "rows #1?.db") }

func openStore(t *testing.T, path string, opts Options) *Store {
	t.Helper()
	opts.Logger = slog.New(slog.DiscardHandler)
	s, err := Open(path, opts)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = s.Close() })
	return s
}

func write(t *testing.T, s *Store, b sink.Batch) {
	t.Helper()
	if err := errors.Join(s.Write(b), s.Prune()); err != nil {
		t.Fatal(err)
	}
}

func query(t *testing.T, s *Store, sql string) (rows [][]any) {
	t.Helper()
	if err := s.Query(t.Context(), sql, onRow(func(row []any) error { rows = append(rows, row); return nil })); err != nil {
		t.Fatalf("Query(%q) = %v", sql, err)
	}
	return rows
}

func wantRows(t *testing.T, s *Store, sql string, want ...[]any) {
	t.Helper()
	if diff := cmp.Diff(want, query(t, s, sql)); diff != "" {
		t.Errorf("Query(%q) mismatch (-want +got):\n%s", sql, diff)
	}
}

func TestRowsSurviveReopenAndSchemaChange(t *testing.T) {
	t.Parallel()
	path := tempPath(t)
	upgraded := numberBatch(module, 3, 1, modbundle.Column{Name: "group", Type: "text[8]"})
	copy(upgraded.Data[8:], "abc")
	for _, b := range []sink.Batch{numberBatch(module, 1, 2), upgraded} {
		s := openStore(t, path, Options{})
		write(t, s, b)
		if err := s.Close(); err != nil {
			t.Fatal(err)
		}
	}
	wantRows(t, openStore(t, path, Options{}), `SELECT n, "group" FROM "exec-snoop" ORDER BY n`,
		[]any{int64(1), nil}, []any{int64(2), nil}, []any{int64(3), "abc"})
}

func TestQueryHeader(t *testing.T) {
	t.Parallel()
	s := openStore(t, tempPath(t), Options{})
	write(t, s, numberBatch(module, 0, 0))
	var got [][]string
	err := s.Query(t.Context(), `SELECT n, lost AS l FROM "exec-snoop" JOIN trivet_ranges`, Results{Header: func(columns, tables []string) error {
		got = [][]string{columns, slices.Sorted(slices.Values(tables))}
		return nil
	}})
	if diff := cmp.Diff([][]string{{"n", "l"}, {module, "trivet_ranges"}}, got); err != nil || diff != "" {
		t.Errorf("Query() = %v; columns and tables (-want +got):\n%s", err, diff)
	}
}

func TestPruneBySizeTrimsLargestModule(t *testing.T) {
	t.Parallel()
	const limit, batches, batchRows = 256 << 10, 4, 10_000
	s := openStore(t, tempPath(t), Options{Bytes: limit})
	write(t, s, numberBatch("quiet", 0, 10))
	for i := range batches {
		write(t, s, numberBatch("flood", i*batchRows, batchRows))
	}
	wantRows(t, s, "SELECT count(*) FROM quiet", []any{int64(10)})
	wantRows(t, s, "SELECT min(n) > 0, max(n) FROM flood", []any{int64(1), int64(batches*batchRows - 1)})
	wantRows(t, s, "SELECT sum(last - first + 1) FROM trivet_ranges WHERE module = 'flood'", query(t, s, "SELECT count(*) FROM flood")...)
	if file, err := os.ReadFile(s.path); err != nil || len(file) > 2*limit {
		t.Errorf("database size = %d, %v; want at most %d", len(file), err, 2*limit)
	}
}

func TestPruneByAge(t *testing.T) {
	t.Parallel()
	s := openStore(t, tempPath(t), Options{Age: time.Nanosecond})
	write(t, s, numberBatch(module, 0, 10))
	wait.Until(t, "rows expire", func() bool {
		return s.Prune() == nil && len(query(t, s, `SELECT n FROM "exec-snoop"`)) == 0
	})
	wantRows(t, s, "SELECT * FROM trivet_ranges")
}

func TestCorruptDatabaseIsReplaced(t *testing.T) {
	t.Parallel()
	path := tempPath(t)
	if err := os.WriteFile(path, []byte(strings.Repeat("not a database", 1000)), 0o600); err != nil {
		t.Fatal(err)
	}
	wantRows(t, openStore(t, path, Options{}), "SELECT * FROM trivet_ranges")
	if _, err := os.Stat(path + ".damaged"); err != nil {
		t.Error(err)
	}
}
