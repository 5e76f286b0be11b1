package session

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
)

func TestReadLogKeepsWarnings(t *testing.T) {
	p := &Detached{Log: filepath.Join(t.TempDir(), "log")}
	log := `{"event":"created","id":"s:web"}
{"event":"warning","message":"nothing listens"}
{"event":"ready"}`
	if err := os.WriteFile(p.Log, []byte(log), 0o600); err != nil {
		t.Fatal(err)
	}
	for range 2 { // Start polls
		if ready, err := readLog(p); !ready || err != nil || p.ID != "s:web" || !slices.Equal(p.Warnings, []Warning{{Message: "nothing listens"}}) {
			t.Errorf("readLog() = %t, %v; process = %+v", ready, err, p)
		}
	}
}
