package logstore

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

func TestDiskSpaceProblems(t *testing.T) {
	const gib = 1 << 30
	for name, x := range map[string]struct {
		answer sample
		hint   string
	}{
		"room":         {sample{free: 10 * gib, total: 100 * gib}, ""},
		"under 5 %":    {sample{free: 4 * gib, total: 100 * gib}, "free up space"},
		"under 64 MiB": {sample{free: 60 << 20, total: 500 << 20}, "free up space"},
		"statfs error": {sample{err: errors.New("stale handle")}, "must be mounted"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s, _ := newFaultyStore(t)
				s.space.close()
				s.space = watchSpace(func() sample { return x.answer })
				p := s.Problems()
				if x.hint == "" && len(p) == 0 {
					return
				}
				if len(p) != 1 || !strings.Contains(p[0].Hint, x.hint) || p[0].Hung {
					t.Errorf("Problems() = %+v", p)
				}
			})
		})
	}
}

func TestHungFileSystem(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, _ := newFaultyStore(t)
		s.space.close()
		hang, first := make(chan struct{}), true
		s.space = watchSpace(func() sample {
			if !first {
				<-hang
			}
			first = false
			return sample{free: 1 << 40, total: 1 << 40}
		})
		time.Sleep(sampleInterval + sampleTimeout + time.Second)
		if p := s.Problems(); len(p) != 1 || !p[0].Hung {
			t.Errorf("Problems() = %+v", p)
		}
		close(hang)
		synctest.Wait()
		if p := s.Problems(); len(p) != 0 {
			t.Errorf("problems %+v after it answered", p)
		}
	})
}

// A frozen file system still answers statfs, and an idle server writes no entries.
func TestIdleStoreFindsHungDisk(t *testing.T) {
	needs.Long(t)
	dir := t.TempDir()
	s := open(t, dir, nil)
	// Opening a FIFO blocks until it has a reader.
	fifo, reserve := filepath.Join(dir, "fifo"), filepath.Join(dir, ReserveFile)
	if err := errors.Join(syscall.Mkfifo(fifo, 0o600), os.Rename(fifo, reserve)); err != nil {
		t.Fatal(err)
	}
	wait.Until(t, "the disk is reported as hung", func() bool { return slices.ContainsFunc(s.Problems(), func(p Problem) bool { return p.Hung }) })
	reader, err := os.OpenFile(reserve, os.O_RDONLY|syscall.O_NONBLOCK, 0)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { reader.Close() })
	if err := os.Remove(reserve); err != nil {
		t.Fatal(err)
	}
	wait.Until(t, "the disk is no longer hung", func() bool { return !slices.ContainsFunc(s.Problems(), func(p Problem) bool { return p.Hung }) })
}
