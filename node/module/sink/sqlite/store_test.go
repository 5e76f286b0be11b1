package sqlite

import (
	"context"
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

	"trivet/internal/errs"
	"trivet/internal/modbundle"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func manifest(columns ...modbundle.Column) *modbundle.Manifest {
	return &modbundle.Manifest{Name: name, Columns: columns}
}

// name is that of the module.
const name = "exec-snoop"

var number = modbundle.Column{Name: "n", Type: "u64"}

func numbers(from, count int) (rows []byte) {
	for i := range count {
		rows = binary.NativeEndian.AppendUint64(rows, uint64(from+i))
	}
	return rows
}

func start(t *testing.T, path string, o Options) *Store {
	t.Helper()
	o.Logger = slog.New(slog.DiscardHandler)
	s, err := Open(path, o)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func query(t *testing.T, s *Store, sql string) (columns []string, rows [][]any) {
	t.Helper()
	err := s.Query(t.Context(), sql, func(c, _ []string) error { columns = c; return nil }, func(r []any) error { rows = append(rows, r); return nil })
	if err != nil {
		t.Fatalf("%s: %v", sql, err)
	}
	return columns, rows
}

func TestRowsAreKept(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "rows.db")
	s := start(t, path, Options{})
	s.Table(manifest(number), nil).Append(numbers(1, 3))
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	// Another version has another column.
	s = start(t, path, Options{})
	text := modbundle.Column{Name: "group", Type: "text[8]"}
	s.Table(manifest(number, text), nil).Append(append(numbers(4, 1), "abc\x00\x00\x00\x00\x00"...))
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	s = start(t, path, Options{})
	defer s.Close()
	columns, rows := query(t, s, `SELECT n, "group" AS g FROM "exec-snoop" ORDER BY n`)
	if diff := cmp.Diff([]string{"n", "g"}, columns); diff != "" {
		t.Error(diff)
	}
	if diff := cmp.Diff([][]any{{int64(1), nil}, {int64(2), nil}, {int64(3), nil}, {int64(4), "abc"}}, rows); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
}

// TestOldRowsMakeRoom: by size, and by age.
func TestOldRowsMakeRoom(t *testing.T) {
	t.Parallel()
	for what, o := range map[string]Options{"size": {Bytes: 256 << 10}, "age": {Age: time.Nanosecond}} {
		t.Run(what, func(t *testing.T) {
			t.Parallel()
			s := start(t, filepath.Join(t.TempDir(), "rows.db"), o)
			defer s.Close()
			table := s.Table(manifest(number), nil)
			const each, times = 10_000, 4
			for i := range times {
				table.Append(numbers(i*each, each))
				for s.Stats()[name].Written < uint64((i+1)*each) {
					time.Sleep(writeEvery / 10) // the writer waits so that many rows go together
				}
			}
			_, rows := query(t, s, `SELECT count(*), max(n), (SELECT coalesce(sum(last - first + 1), 0) FROM trivet_ranges) FROM "exec-snoop"`)
			left := rows[0][0].(int64)
			if left == each*times || o.Bytes > 0 && (left == 0 || rows[0][1] != int64(each*times-1)) {
				t.Errorf("%d rows are left, the last is %v", left, rows[0][1])
			}
			if rows[0][2] != left {
				t.Errorf("%d rows are left, ranges have %v", left, rows[0][2])
			}
			if info, err := os.Stat(s.path); err != nil || o.Bytes > 0 && info.Size() > 2*o.Bytes {
				t.Errorf("the file has %d bytes, %v", info.Size(), err)
			}
		})
	}
}

// TestFloodCostsOnlyWhoMakesIt: others have room in the queue and in the file, and keep their rows.
func TestFloodCostsOnlyWhoMakesIt(t *testing.T) {
	t.Parallel()
	s := start(t, filepath.Join(t.TempDir(), "rows.db"), Options{Bytes: 256 << 10, queue: 128 << 10})
	defer s.Close()
	m := manifest(number)
	m.Name = "flood"
	quiet, flood, rows := s.Table(manifest(number), nil), s.Table(m, nil), numbers(0, 1000)
	quiet.Append(numbers(0, 10))
	for written := uint64(0); written < 40_000; written = s.Stats()["flood"].Written {
		flood.Append(rows)
	}
	quiet.Append(numbers(10, 10))
	for s.Stats()[name].Written+s.Stats()[name].Dropped < 20 {
		time.Sleep(writeEvery / 10)
	}
	if _, rows := query(t, s, `SELECT count(*) FROM "exec-snoop"`); rows[0][0] != int64(20) || s.Stats()["flood"].Dropped == 0 {
		t.Errorf("of 20 rows %v are left; %+v", rows[0][0], s.Stats())
	}
}

// TestMoreThanCanBeWrittenIsCounted, and queries can say where it is missing.
func TestMoreThanCanBeWrittenIsCounted(t *testing.T) {
	t.Parallel()
	const each = 1000
	s := start(t, filepath.Join(t.TempDir(), "rows.db"), Options{queue: 6 * 8 * each})
	table, rows, all := s.Table(manifest(number), nil), numbers(0, each), uint64(1)
	for s.Stats()[name].Dropped == 0 {
		table.Append(rows)
		all += each
	}
	for s.Stats()[name].Written == 0 {
		time.Sleep(writeEvery / 10)
	}
	table.Append(numbers(0, 1))
	path := s.path
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	got := s.Stats()[name]
	if got.Written+got.Dropped != all {
		t.Errorf("%+v of %d rows", got, all)
	}
	s = start(t, path, Options{})
	defer s.Close()
	if _, rows := query(t, s, "SELECT sum(lost) FROM trivet_ranges"); rows[0][0] != int64(got.Dropped) {
		t.Errorf("%d rows were dropped, ranges say %v", got.Dropped, rows[0][0])
	}
}

func TestQueriesOnlyRead(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	s := start(t, filepath.Join(dir, "rows.db"), Options{})
	defer s.Close()
	none := func(_, _ []string) error { return nil }
	for _, sql := range []string{
		"", "DROP TABLE trivet_ranges", "SELECT 1; SELECT 2", "DELETE FROM trivet_ranges", "PRAGMA journal_mode = DELETE",
		"ATTACH '" + dir + "/other.db' AS other", "VACUUM INTO '" + dir + "/copy.db'", "SELECT * FROM nothing", "BEGIN", "INSERT INTO trivet_ranges VALUES (1,2,3,4,5,6)",
		"SELECT load_extension('/tmp/x')", "SELECT writefile('/tmp/x', 'y')",
	} {
		if err := s.Query(t.Context(), sql, none, func([]any) error { return nil }); errs.Reason(err) != ReasonQuery {
			t.Errorf("%s: %v", sql, err)
		}
	}
	if files, _ := filepath.Glob(dir + "/[co]*.db"); len(files) > 0 {
		t.Errorf("queries have written %s", strings.Join(files, ", "))
	}
	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	err := s.Query(ctx, "WITH RECURSIVE x(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM x) SELECT sum(n) FROM x", none, func([]any) error { return nil })
	if !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("a query without end: %v", err)
	}
}

func TestDamagedFileIsPutAside(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "rows.db")
	if err := os.WriteFile(path, []byte(strings.Repeat("this is no database", 1000)), 0o600); err != nil {
		t.Fatal(err)
	}
	s := start(t, path, Options{})
	defer s.Close()
	if _, rows := query(t, s, "SELECT count(*) FROM trivet_ranges"); rows[0][0] != int64(0) {
		t.Errorf("the new file has %v", rows)
	}
	if _, err := os.Stat(path + ".damaged"); err != nil {
		t.Error(err)
	}
}

// TestFollowersGetWhatIsKeptAndWhatIsNot, of every version, and miss only what they are too
// slow for.
func TestFollowersGetWhatIsKeptAndWhatIsNot(t *testing.T) {
	t.Parallel()
	s := start(t, filepath.Join(t.TempDir(), "rows.db"), Options{queue: 8})
	defer s.Close()
	f := s.Follow(name)
	if rows, missed := f.Take(); len(rows) != 0 || missed != 0 {
		t.Errorf("before the module runs there are %d, %d", len(rows), missed)
	}
	table := s.Table(manifest(number), nil)
	if rows, _ := f.Take(); len(rows) != 1 || rows[0].Columns[0] != number || len(rows[0].Rows) != 0 {
		t.Errorf("before the first row there are %+v", rows)
	}
	table.Append(numbers(1, 3)) // too many to be kept
	table.Append(numbers(4, 1))
	text := modbundle.Column{Name: "text", Type: "text[8]"}
	newer := s.Table(manifest(text), nil)
	newer.Append([]byte("12345678"))
	<-f.Wake()
	rows, missed := f.Take()
	if len(rows) != 2 || missed != 0 || string(rows[0].Rows) != string(numbers(1, 4)) || rows[1].Columns[0] != text || string(rows[1].Rows) != "12345678" {
		t.Errorf("%+v, %d missed", rows, missed)
	}
	const many = followBytes / 8
	newer.Append(make([]byte, 8*many))
	newer.Append(make([]byte, 8*5))
	if rows, missed := f.Take(); len(rows) != 1 || len(rows[0].Rows) != 8*many || missed != 5 {
		t.Errorf("%d batches, %d missed", len(rows), missed)
	}
	f.Close()
	if len(s.followers) != 0 {
		t.Error("a follower is left")
	}
}

// TestGapsSayWhereRowsAreMissing, also when nothing was written since.
func TestGapsSayWhereRowsAreMissing(t *testing.T) {
	t.Parallel()
	s := start(t, filepath.Join(t.TempDir(), "rows.db"), Options{queue: 8 * 10})
	defer s.Close()
	table := s.Table(manifest(number), nil)
	write := func(rows int) {
		t.Helper()
		want := s.Stats()[name].Written + uint64(rows)
		table.Append(numbers(0, rows))
		for s.Stats()[name].Written < want {
			time.Sleep(writeEvery / 10)
		}
	}
	gaps := func(modules ...string) []Gap {
		t.Helper()
		g, err := s.Gaps(t.Context(), modules)
		if err != nil {
			t.Fatal(err)
		}
		return g
	}
	write(1)
	if g := gaps(name, "other"); len(g) != 0 {
		t.Errorf("nothing is missing, and there are %+v", g)
	}
	before := time.Now().UnixMilli()
	table.Append(numbers(0, 11))
	want := func(rows uint64) {
		t.Helper()
		if g := gaps(name, "trivet_ranges"); len(g) != 1 || g[0].Rows != rows || g[0].Module != name || g[0].After > before || g[0].Before < before || g[0].After == 0 {
			t.Errorf("%d rows are missing after %d: %+v", rows, before, g)
		}
	}
	want(11)
	write(1)
	want(11)
	table.Append(numbers(0, 12))
	want(23)
	var read []string
	err := s.Query(t.Context(), `SELECT count(*) FROM "exec-snoop" JOIN trivet_ranges`, func(_, tables []string) error { read = tables; return nil }, func([]any) error { return nil })
	slices.Sort(read)
	if diff := cmp.Diff([]string{name, "trivet_ranges"}, read); err != nil || diff != "" {
		t.Errorf("%v, tables that were read (-want +got):\n%s", err, diff)
	}
}
