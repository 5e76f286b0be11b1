package worker

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/google/go-cmp/cmp"

	"trivet/internal/errs"
	"trivet/node/module/sink/sqlite"
)

func TestQueryIsolation(t *testing.T) {
	// This takes hours inside one function call, where SQLite cannot be interrupted.
	const uninterruptible = "SELECT ltrim(printf('%.4000000c', 'a'), printf('%.300000c', 'b') || 'a')"
	var cmd *exec.Cmd
	logger := slog.New(slog.NewTextHandler(t.Output(), nil))
	h := New(Config{Logger: logger, Command: func() *exec.Cmd {
		cmd = exec.Command(os.Args[0], workerArg)
		return cmd
	}})
	defer h.Close()
	store, err := sqlite.Open(filepath.Join(t.TempDir(), "rows.db"), sqlite.Options{Query: h.Query, Logger: logger})
	if err != nil {
		t.Fatal(err)
	}
	defer store.Close()
	query := func(ctx context.Context, sql string, onStart func()) (rows [][]any, err error) {
		err = store.Query(ctx, sql, sqlite.Results{
			Header: func(_, _ []string) error { onStart(); return nil },
			Row:    func(row []any) error { rows = append(rows, row); return nil },
		})
		return rows, err
	}

	if _, err := query(t.Context(), "SELECT length(randomblob(200000000))", func() {}); errs.Reason(err) != sqlite.ReasonTooLarge {
		t.Errorf("oversized query: error = %v, want reason %s", err, sqlite.ReasonTooLarge)
	}
	if _, err := query(t.Context(), uninterruptible, func() { _ = cmd.Process.Kill() }); errs.Reason(err) != sqlite.ReasonCrashed {
		t.Errorf("killed worker: error = %v, want reason %s", err, sqlite.ReasonCrashed)
	}
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	if _, err := query(ctx, uninterruptible, cancel); !errors.Is(err, context.Canceled) {
		t.Errorf("canceled query: error = %v, want %v", err, context.Canceled)
	}
	got, err := query(t.Context(), "SELECT count(*), 1.5, 'text', x'01', NULL FROM trivet_ranges", func() {})
	if diff := cmp.Diff([][]any{{int64(0), 1.5, "text", []byte{1}, nil}}, got); err != nil || diff != "" {
		t.Errorf("valid query: error = %v, rows (-want +got):\n%s", err, diff)
	}
}
