//go:build linux

package logstore

import (
	"bytes"
	"encoding/binary"
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/hashicorp/raft"
	"github.com/prometheus/client_golang/prometheus"

	"trivet/internal/errs"
	"trivet/test/kit/errtest"
)

func TestReopen(t *testing.T) {
	dir := t.TempDir()
	s := open(t, dir, nil)
	checkEntries(t, s, 0, 0)
	if v, err := s.GetUint64([]byte("CurrentTerm")); v != 0 || err != nil {
		t.Errorf("a term that was not set is %d, %v", v, err)
	}
	store(t, s, 1, 40)
	if err := errors.Join(s.SetUint64([]byte("CurrentTerm"), 7), s.Set([]byte("LastVoteCand"), []byte("me"))); err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(s.DeleteRange(1, 9), s.DeleteRange(31, 40)); err != nil {
		t.Fatal(err)
	}
	checkEntries(t, s, 10, 30)
	store(t, s, 31, 33)
	for range 2 {
		checkEntries(t, s, 10, 33)
		term, err := s.GetUint64([]byte("CurrentTerm"))
		vote, err2 := s.Get([]byte("LastVoteCand"))
		if term != 7 || string(vote) != "me" || err != nil || err2 != nil {
			t.Errorf("term %d, vote %q, %v, %v", term, vote, err, err2)
		}
		if err := s.Close(); err != nil {
			t.Fatal(err)
		}
		s = open(t, dir, nil)
	}
	var l raft.Log
	if err := s.GetLog(9, &l); !errors.Is(err, raft.ErrLogNotFound) {
		t.Errorf("an entry that was removed: %v", err)
	}
}

func TestEntryWithoutATimeIsRead(t *testing.T) {
	dir := t.TempDir()
	s := open(t, dir, nil)
	want := raft.Log{Index: 1, Term: 1, Type: raft.LogConfiguration, Data: []byte("first servers")}
	if err := s.StoreLog(&want); err != nil {
		t.Fatal(err)
	}
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	var got raft.Log
	if err := open(t, dir, nil).GetLog(1, &got); err != nil || !got.AppendedAt.IsZero() {
		t.Errorf("read %+v, %v", got, err)
	}
}

func TestDirectoryThatIsInUseIsRefused(t *testing.T) {
	dir := t.TempDir()
	open(t, dir, nil)
	_, err := tryOpen(dir, nil)
	if e := errs.From(err); e == nil || !errtest.Is(e, "FAILED_PRECONDITION: another process") || e.Hint == "" {
		t.Errorf("opened twice: %v", err)
	}
}

// A corrupt key must not read as an unset term.
func TestCorruptStableKey(t *testing.T) {
	dir := t.TempDir()
	s := open(t, dir, nil)
	store(t, s, 1, 3)
	if err := errors.Join(s.SetUint64([]byte(keyTerm), 3), s.Close()); err != nil {
		t.Fatal(err)
	}
	path := filepath.Join(dir, boltFile)
	raw, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	raw = bytes.ReplaceAll(raw, []byte(keyTerm), []byte("CurrentTerx"))
	if err := os.WriteFile(path, raw, 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := tryOpen(dir, nil); !errors.Is(err, ErrCorrupt) {
		t.Errorf("open error = %v, want ErrCorrupt", err)
	}
}

func TestSameStableValueIsNotWrittenAgain(t *testing.T) {
	s := open(t, t.TempDir(), nil)
	key := []byte("CurrentTerm")
	if err := s.SetUint64(key, 5); err != nil {
		t.Fatal(err)
	}
	before := s.metrics.lastAt
	if err := s.SetUint64(key, 5); err != nil {
		t.Fatal(err)
	}
	if after := s.metrics.lastAt; !after.Equal(before) {
		t.Error("unchanged value was rewritten")
	}
	if err := s.Set(key, binary.BigEndian.AppendUint64(nil, 6)); err != nil || s.metrics.lastAt.Equal(before) {
		t.Errorf("a new value was not written: %v", err)
	}
}

func TestMetrics(t *testing.T) {
	s := open(t, t.TempDir(), nil)
	store(t, s, 1, 10)
	reg := prometheus.NewPedanticRegistry()
	reg.MustRegister(s)
	families, err := reg.Gather()
	if err != nil {
		t.Fatal(err)
	}
	seen := make(map[string]bool)
	for _, f := range families {
		seen[f.GetName()] = true
		if f.GetName() == "trivet_raft_log_write_seconds" && f.GetMetric()[0].GetHistogram().GetSampleCount() == 0 {
			t.Error("no write was measured")
		}
	}
	for _, name := range []string{"trivet_raft_log_write_seconds", "trivet_raft_log_bytes", "trivet_raft_disk_free_bytes"} {
		if !seen[name] {
			t.Errorf("no %s", name)
		}
	}
	st := s.Stats()
	if st.LogBytes == 0 || st.FreeBytes == 0 || s.metrics.mean <= 0 || time.Since(s.metrics.lastAt) > time.Minute {
		t.Errorf("Stats() = %+v", st)
	}
}
