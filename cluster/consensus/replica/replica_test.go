//go:build linux

package replica

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"trivet/fsm"
)

func TestQueueLoss(t *testing.T) {
	var q []Leadership
	q = append(q, Leadership{Established: true, Term: 3})
	if q = queueLoss(q, 3); len(q) != 0 {
		t.Errorf("queue %v, want nothing left of term 3", q)
	}
	if q = queueLoss(q, 5); len(q) != 1 || q[0] != (Leadership{Term: 5}) {
		t.Errorf("queue %v, want the end of term 5", q)
	}
	q = append(q, Leadership{Established: true, Term: 7})
	if q = queueLoss(q, 7); len(q) != 1 || q[0].Term != 5 {
		t.Errorf("queue %v, want the end of term 5 only", q)
	}
}

func TestForeignIDIsRefused(t *testing.T) {
	dir := t.TempDir()
	if err := os.WriteFile(filepath.Join(dir, idFile), []byte("not a uuid\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	_, err := Open(Config{DataDir: dir, Advertise: "127.0.0.1:1", Machine: fsm.New(fsm.Options{}), Stream: stream{}})
	if !errors.Is(err, ErrForeignData) {
		t.Errorf("got %v, want ErrForeignData", err)
	}
}

func TestValidateReportsAllErrors(t *testing.T) {
	_, err := Open(Config{Multiplier: 11})
	for _, want := range []string{"data directory", "advertise", "multiplier 11", "state machine", "stream layer"} {
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("error %v does not mention %q", err, want)
		}
	}
}
