//go:build e2e

package logstore

import (
	"strings"
	"syscall"
	"testing"

	"github.com/hashicorp/raft"

	"trivet/test/kit/disktest"
)

func TestSnapshotOnAFullDiskLeavesNothing(t *testing.T) {
	dir := disktest.Mount(t, 256<<10)
	s := openSnapshots(t, dir)
	if err := takeSnapshot(s, 1, snapshotOf(1)); err != nil {
		t.Fatal(err)
	}
	for range 5 {
		err := takeSnapshot(s, 2, make([]byte, 1<<20))
		if !isFull(err) {
			t.Fatalf("a snapshot of 1 MiB: %v", err)
		}
	}
	if p := s.Problems(); len(p) != 1 || !strings.Contains(p[0].Hint, "free up space") {
		t.Errorf("Problems() = %+v", p)
	}
	if n := names(t, dir); len(n) != 1 {
		t.Errorf("left: %v", n)
	}
	if err := takeSnapshot(s, 3, snapshotOf(3)); err != nil {
		t.Fatal(err)
	}
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	if p := s.Problems(); len(p) > 0 {
		t.Errorf("Problems() = %+v after a successful snapshot", p)
	}
}

func TestLogOnAFullDiskRecovers(t *testing.T) {
	dir := disktest.Mount(t, 512<<10)
	s := open(t, dir, nil)
	data := make([]byte, 4096)
	var last uint64
	add := func() error {
		err := s.StoreLog(&raft.Log{Index: last + 1, Term: 1, Data: data})
		if err == nil {
			last++
		}
		return err
	}
	if err := add(); err != nil {
		t.Fatal(err)
	}
	for i := 0; ; i++ {
		err := add()
		if isFull(err) {
			break
		}
		if err != nil || i > 1000 {
			t.Fatalf("entry %d: %v", last+1, err)
		}
	}
	if ok, message := s.Healthy(); ok || !strings.Contains(message, "no space left") {
		t.Errorf("Healthy() = %v, %q", ok, message)
	}
	if err := syscall.Mount("tmpfs", dir, "tmpfs", syscall.MS_REMOUNT, "size=4m"); err != nil {
		t.Fatal(err)
	}
	for range 20 {
		if err := add(); err != nil {
			t.Fatal(err)
		}
	}
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	again := open(t, dir, nil)
	if got, err := again.LastIndex(); err != nil || got != last {
		t.Errorf("last entry %d, %v; want %d", got, err, last)
	}
	if err := again.Close(); err != nil {
		t.Fatal(err)
	}
}
