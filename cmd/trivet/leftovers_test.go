package main

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"
)

func TestLeftoversAreRemoved(t *testing.T) {
	home := t.TempDir()
	for _, name := range []string{"HOME", "TMPDIR", "TMP", "XDG_CACHE_HOME"} {
		t.Setenv(name, home)
	}
	t.Setenv("TRIVET_CONFIG", filepath.Join(home, "config.yaml"))
	const month = 30 * 24 * time.Hour
	files := []struct {
		name  string
		age   time.Duration
		stays bool
	}{
		{"requests/abcd-1", month, false},
		{"requests/abcd-2", time.Hour, true},
		{"trivet/kubernetes/a.json", month, false},
		{"trivet-volumes-1/.trivet-mount/journal", 0, false},
		{"trivet-volumes-1/token", 0, false},
		{"trivet-abc/sidecar.lock", 0, false},
		{"trivet-abc/command-1", 0, false},
		{"trivet-mine/notes", month, true},
	}
	for _, f := range files {
		path := filepath.Join(home, f.name)
		err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, nil, 0o600), os.Chtimes(path, time.Time{}, time.Now().Add(-f.age)))
		if err != nil {
			t.Fatal(err)
		}
	}
	removeLeftovers()
	for _, f := range files {
		if _, err := os.Stat(filepath.Join(home, f.name)); (err == nil) != f.stays {
			t.Errorf("%s: %v; want it to stay: %t", f.name, err, f.stays)
		}
	}
}
