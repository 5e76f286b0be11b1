//go:build linux

package health

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// A fakeFollower always hears a leader. It drops probes while blocked is set.
type fakeFollower struct {
	term    atomic.Uint64
	blocked atomic.Bool
}

func (*fakeFollower) ID() string                   { return "self" }
func (*fakeFollower) Leader() (id, address string) { return "leader", "leader:7400" }
func (*fakeFollower) LastContact() time.Time       { return time.Now() }
func (f *fakeFollower) Term() uint64               { return f.term.Load() }

func startLink(t *testing.T) (*Link, *fakeFollower) {
	f := new(fakeFollower)
	f.term.Store(1)
	l := &Link{Raft: f, Probe: func(ctx context.Context, _, _ string) error {
		if f.blocked.Load() {
			<-ctx.Done()
		}
		return ctx.Err()
	}}
	go l.Run(t.Context())
	return l, f
}

func TestFollowerThatCannotReachTheLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, f := startLink(t)
		for _, step := range []struct {
			blocked bool
			lasts   time.Duration
			want    string
		}{{false, time.Minute, OK}, {true, blockedAfter, OK}, {true, blockedAfter, Critical}, {false, blockedAfter, OK}} {
			f.blocked.Store(step.blocked)
			time.Sleep(step.lasts)
			if c := l.CheckLeader(); c.Level != step.want || l.CanForward() != (step.want == OK) {
				t.Errorf("after %+v: CheckLeader() = %+v, CanForward() = %t", step, c, l.CanForward())
			}
		}
	})
}

func TestFrequentElections(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, f := startLink(t)
		time.Sleep(time.Second)
		for n := 1; n <= maxElections+1; n++ {
			f.term.Add(1)
			time.Sleep(10 * time.Second)
			if c := l.CheckElections(); (c.Level == Warning) != (n > maxElections) {
				t.Errorf("after %d elections: %+v", n, c)
			}
		}
		time.Sleep(electionWindow)
		if c := l.CheckElections(); c.Level != OK {
			t.Errorf("after a quiet period: %+v", c)
		}
	})
}
