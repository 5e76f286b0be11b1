package cluster

import (
	"bytes"
	"log/slog"
	"strings"
	"testing"
)

func TestEvictsOldest(t *testing.T) {
	r := newLogRing(1000)
	log := slog.New(r.Handler(slog.DiscardHandler, slog.LevelInfo)).With("server", "server-1")
	for i := range 100 {
		log.Info("a record", "i", i)
	}
	got, evicted := r.Bytes()
	lines := bytes.Split(bytes.TrimSpace(got), []byte("\n"))
	if len(got) > 1000 || len(lines)+int(evicted) != 100 {
		t.Fatalf("Bytes() = %d bytes, %d lines, %d evicted; want at most 1000 bytes and 100 records in total", len(got), len(lines), evicted)
	}
	if last := string(lines[len(lines)-1]); !strings.Contains(last, `"i":99`) || !strings.Contains(last, `"server":"server-1"`) {
		t.Errorf("last record = %s, want i=99 with the server attribute", last)
	}
}

func TestLevelsAreIndependent(t *testing.T) {
	var out bytes.Buffer
	r := newLogRing(1 << 10)
	log := slog.New(r.Handler(slog.NewTextHandler(&out, &slog.HandlerOptions{Level: slog.LevelError}), slog.LevelInfo))
	log.Debug("filtered out")
	log.Info("for the ring")
	log.Error("for both")
	kept, _ := r.Bytes()
	if strings.Contains(string(kept), "filtered out") || !strings.Contains(string(kept), "for the ring") || !strings.Contains(string(kept), "for both") {
		t.Errorf("ring = %s, want the info and error records", kept)
	}
	if strings.Contains(out.String(), "for the ring") || !strings.Contains(out.String(), "for both") {
		t.Errorf("log = %s, want only the error record", out.String())
	}
}
