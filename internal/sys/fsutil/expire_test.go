package fsutil

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestRotateLog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		path := filepath.Join(t.TempDir(), "log")
		log, err := os.OpenFile(path, os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o600)
		if err != nil {
			t.Fatal(err)
		}
		defer log.Close()
		go RotateLog(t.Context(), path)
		for _, text := range []string{strings.Repeat("a", maxLogBytes), "b", strings.Repeat("c", maxLogBytes), "d"} {
			if _, err := log.WriteString(text); err != nil {
				t.Fatal(err)
			}
			time.Sleep(rotateInterval)
			synctest.Wait()
		}
		older, _ := os.ReadFile(path + ".1")
		newer, _ := os.ReadFile(path)
		if string(older) != strings.Repeat("c", maxLogBytes) || string(newer) != "d" {
			t.Errorf("the files have %d bytes of %.3q and %d of %.3q, want the last two writes", len(older), older, len(newer), newer)
		}
	})
}
