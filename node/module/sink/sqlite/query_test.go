package sqlite

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"trivet/internal/errs"
)

// naturals defines the infinite table x(n).
const naturals = "WITH RECURSIVE x(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM x) "

func onRow(fn func([]any) error) Results {
	return Results{Header: func(_, _ []string) error { return nil }, Row: fn}
}

var discardResults = onRow(func([]any) error { return nil })

func TestQueriesAreReadOnly(t *testing.T) {
	t.Parallel()
	s, dir := openStore(t, tempPath(t), Options{}), t.TempDir()
	for _, sql := range []string{
		"",
		"SELECT 1; SELECT 2",
		"SELECT * FROM missing",
		"BEGIN",
		"DROP TABLE trivet_ranges",
		"DELETE FROM trivet_ranges",
		"INSERT INTO trivet_ranges VALUES (1,2,3,4,5,6)",
		"PRAGMA journal_mode = DELETE",
		"ATTACH '" + dir + "/other.db' AS other",
		"VACUUM INTO '" + dir + "/copy.db'",
		"SELECT load_extension('" + dir + "/x')",
		"SELECT writefile('" + dir + "/x', 'y')",
	} {
		if err := s.Query(t.Context(), sql, discardResults); errs.Reason(err) != ReasonQuery {
			t.Errorf("Query(%q) = %v, want reason %s", sql, err, ReasonQuery)
		}
	}
	if files, _ := filepath.Glob(dir + "/*"); len(files) > 0 {
		t.Errorf("queries created files %q", files)
	}
}

func TestQueryDeadline(t *testing.T) {
	t.Parallel()
	s := openStore(t, tempPath(t), Options{})
	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	if err := s.Query(ctx, naturals+"SELECT sum(n) FROM x", discardResults); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("Query() = %v, want %v", err, context.DeadlineExceeded)
	}
}

func TestQueryLimits(t *testing.T) {
	t.Parallel()
	s := openStore(t, tempPath(t), Options{})
	for _, tt := range []struct{ name, sql, limit string }{
		{"randomblob", "SELECT length(randomblob(200000000))", "row size"},
		{"zeroblob", "SELECT zeroblob(200000000)", "row size"},
		{"printf", "SELECT printf('%3000000s', 'x') || printf('%3000000s', 'y')", "row size"},
		{"group_concat", naturals + "SELECT group_concat(printf('%100000d', n)) FROM (SELECT n FROM x LIMIT 100)", "row size"},
		{"doubling", "WITH RECURSIVE x(s) AS (SELECT 'x' UNION ALL SELECT s || s FROM x) SELECT count(*) FROM x", "row size"},
		{"wide row", "SELECT 1" + strings.Repeat(", zeroblob(1000000)", 10), "row size"},
		{"many values", naturals + "SELECT 1" + strings.Repeat(", zeroblob(4000000) || n", 30) + " FROM x", "memory"},
		{"sort", naturals + "SELECT zeroblob(500000 + n) FROM x ORDER BY -n", "temporary storage"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			err := s.Query(t.Context(), tt.sql, discardResults)
			if errs.Reason(err) != ReasonTooLarge || !strings.Contains(err.Error(), tt.limit) {
				t.Errorf("Query() = %v, want an error about the %s limit", err, tt.limit)
			}
		})
	}
	if err := s.Query(t.Context(), "SELECT 1", onRow(func([]any) error { panic("test") })); errs.Reason(err) != ReasonCrashed {
		t.Errorf("Query() with a panic = %v, want reason %s", err, ReasonCrashed)
	}
	write(t, s, numberBatch(module, 0, 1))
	wantRows(t, s, `SELECT count(*) FROM "exec-snoop"`, []any{int64(1)})
}

func TestOverlappingQueriesCannotPinWAL(t *testing.T) {
	t.Parallel()
	s := openStore(t, tempPath(t), Options{walBytes: 1})
	write(t, s, numberBatch(module, 0, 1))
	err := s.Query(t.Context(), `SELECT n FROM "exec-snoop"`, onRow(func([]any) error {
		write(t, s, numberBatch(module, 1, 1)) // a reader does not block the writer
		ctx, cancel := context.WithTimeout(t.Context(), 3*checkpointRetry)
		defer cancel()
		return s.Query(ctx, "SELECT 1", discardResults)
	}))
	if !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("overlapping Query() = %v, want it to wait until its deadline", err)
	}
	wantRows(t, s, `SELECT count(*) FROM "exec-snoop"`, []any{int64(2)})
	if wal, err := os.ReadFile(s.path + "-wal"); err != nil || len(wal) != 0 {
		t.Errorf("WAL size = %d, %v; want 0", len(wal), err)
	}
}
