//go:build linux

package devenv

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"trivet/node/debug"
)

func TestRemoveAbandonedStates(t *testing.T) {
	current, deleted := t.TempDir(), filepath.Join(t.TempDir(), "deleted")
	for name, tt := range map[string]struct {
		state, owner string
		wantRows     bool
	}{
		"earlier cluster":     {state: "1000-a", owner: current},
		"deleted environment": {state: "1000-a", owner: deleted},
		"other environment":   {state: "1000-a", owner: t.TempDir(), wantRows: true},
		"other user":          {state: "10001-a", owner: deleted, wantRows: true},
		"unknown owner":       {state: "1000-a", wantRows: true},
	} {
		states := t.TempDir()
		dir := filepath.Join(states, tt.state)
		rows, audit := filepath.Join(dir, "node", "rows"), filepath.Join(dir, "node", debug.AuditFile)
		err := errors.Join(os.MkdirAll(rows, 0o700), os.WriteFile(filepath.Join(rows, "m.db"), nil, 0o600),
			os.WriteFile(audit, nil, 0o600), os.WriteFile(filepath.Join(dir, ownerFile), []byte(tt.owner), 0o600))
		if err != nil {
			t.Fatal(err)
		}
		removeAbandonedStates(states, 1000, current)
		for path, want := range map[string]bool{rows: tt.wantRows, audit: true} {
			if _, err := os.Stat(path); (err == nil) != want {
				t.Errorf("%s: %s exists = %t, want %t", name, path, err == nil, want)
			}
		}
	}
}
