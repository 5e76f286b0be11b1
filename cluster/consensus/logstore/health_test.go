//go:build linux

package logstore

import (
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"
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
