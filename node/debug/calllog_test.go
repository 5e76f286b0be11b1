package debug_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"trivet/node/debug"
)

func readRecords(t *testing.T, path string) []debug.CallRecord {
	t.Helper()
	raw, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	var out []debug.CallRecord
	for line := range strings.Lines(string(raw)) {
		var r debug.CallRecord
		if err := json.Unmarshal([]byte(line), &r); err != nil {
			t.Fatalf("%q: %v", line, err)
		}
		out = append(out, r)
	}
	return out
}

func TestAppend(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "audit.jsonl")
	for i := range 2 {
		l := debug.NewCallLog(path, debug.DefaultCallLogBytes, slog.New(slog.DiscardHandler))
		if err := l.Write(debug.CallRecord{Call: fmt.Sprint(i), Event: debug.CallBegin, Details: map[string]any{"id": "x"}}); err != nil {
			t.Fatal(err)
		}
		if err := l.Close(); err != nil {
			t.Fatal(err)
		}
		if err := l.Write(debug.CallRecord{}); !errors.Is(err, fs.ErrClosed) {
			t.Errorf("Write() after Close = %v, want fs.ErrClosed", err)
		}
	}
	if got := readRecords(t, path); len(got) != 2 || got[1].Call != "1" || got[1].Details["id"] != "x" {
		t.Errorf("records = %+v, want both in order", got)
	}
	if st, err := os.Stat(path); err != nil || st.Mode().Perm() != 0o600 {
		t.Errorf("mode = %v, %v; want 0600", st.Mode(), err)
	}
}

func TestRotation(t *testing.T) {
	t.Parallel()
	const limit = 2000
	var log strings.Builder
	path := filepath.Join(t.TempDir(), "audit.jsonl")
	l := debug.NewCallLog(path, limit, slog.New(slog.NewJSONHandler(&log, nil)))
	defer l.Close()
	var wg sync.WaitGroup
	for range 4 {
		wg.Go(func() {
			for range 50 {
				if err := l.Write(debug.CallRecord{Caller: "alice"}); err != nil {
					t.Error(err)
				}
			}
		})
	}
	wg.Wait()
	for _, p := range []string{path, path + ".1"} {
		if st, err := os.Stat(p); err != nil || st.Size() > limit || len(readRecords(t, p)) == 0 {
			t.Errorf("Stat(%s) = %v, %v; want a non-empty file within the limit", p, st, err)
		}
	}
	if n := strings.Count(log.String(), `"caller":"alice"`); n != 200 || !strings.Contains(log.String(), "the audit log is full") {
		t.Errorf("the process's log has %d records, want all 200 and a warning", n)
	}
}

func TestWriteRetriesOpen(t *testing.T) {
	t.Parallel()
	dir := filepath.Join(t.TempDir(), "later")
	l := debug.NewCallLog(filepath.Join(dir, "audit.jsonl"), debug.DefaultCallLogBytes, slog.New(slog.DiscardHandler))
	defer l.Close()
	if err := l.Write(debug.CallRecord{}); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("Write() without the directory = %v, want fs.ErrNotExist", err)
	}
	if err := os.Mkdir(dir, 0o700); err != nil {
		t.Fatal(err)
	}
	if err := l.Write(debug.CallRecord{}); err != nil {
		t.Errorf("Write() after creating the directory = %v, want nil", err)
	}
}
