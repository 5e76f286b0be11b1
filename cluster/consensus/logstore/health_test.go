//go:build linux

package logstore

import (
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"trivet/internal/health"
)

func TestDiskSpaceProblems(t *testing.T) {
	const gib = 1 << 30
	for name, x := range map[string]struct {
		answer health.Disk
		hint   string
	}{
		"room":         {health.Disk{Free: 10 * gib, Total: 100 * gib}, ""},
		"under 5 %":    {health.Disk{Free: 4 * gib, Total: 100 * gib}, "free up space"},
		"under 64 MiB": {health.Disk{Free: 60 << 20, Total: 500 << 20}, "free up space"},
		"statfs error": {health.Disk{Err: errors.New("stale handle")}, "must be mounted"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s, _ := newFaultyStore(t)
				s.stopProbe()
				s.startProbe(func() health.Disk { return x.answer })
				p := s.Problems()
				if x.hint == "" && len(p) == 0 {
					return
				}
				if len(p) != 1 || !strings.Contains(p[0].Hint, x.hint) || isStall(p[0]) {
					t.Errorf("Problems() = %+v", p)
				}
			})
		})
	}
}

func TestStalledFileSystem(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, _ := newFaultyStore(t)
		s.stopProbe()
		hang, first := make(chan struct{}), true
		s.startProbe(func() health.Disk {
			if !first {
				<-hang
			}
			first = false
			return health.Disk{Free: 1 << 40, Total: 1 << 40}
		})
		time.Sleep(probeInterval + DefaultStalled + time.Second)
		if p := s.Problems(); len(p) == 0 || !isStall(p[0]) {
			t.Errorf("Problems() = %+v", p)
		}
		close(hang)
		synctest.Wait()
		if p := s.Problems(); len(p) != 0 {
			t.Errorf("problems %+v after it answered", p)
		}
	})
}

func isStall(c health.Check) bool { return strings.Contains(c.Message, "has not responded") }
