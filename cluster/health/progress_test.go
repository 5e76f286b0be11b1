//go:build linux

package health

import (
	"context"
	"errors"
	"log/slog"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

type fakeMember struct {
	leads, applies bool
	resigned       atomic.Bool
	index          atomic.Uint64
}

func (*fakeMember) ElectionTimeout() time.Duration { return time.Second }
func (*fakeMember) Term() uint64                   { return 1 }
func (m *fakeMember) IsLeader() bool               { return m.leads }
func (m *fakeMember) Resign()                      { m.resigned.Store(true) }

func (m *fakeMember) revision() uint64 {
	if m.applies {
		m.index.Add(1)
	}
	return m.index.Load()
}

func TestProgress(t *testing.T) {
	const faultTime = time.Minute
	hang := func() error { time.Sleep(faultTime); return nil }
	refuse := func() error { return errs.Errorf(codes.ResourceExhausted, "busy") }
	type outcome struct{ stuck, resigned, hung bool }
	for name, tc := range map[string]struct {
		fault                                func() error
		leads, applies, excused, leaderStuck bool
		want                                 outcome
	}{
		"healthy":                  {fault: func() error { return nil }, leads: true},
		"leader hangs":             {fault: hang, leads: true, applies: true, want: outcome{true, true, true}},
		"leader only refuses":      {fault: refuse, leads: true, want: outcome{true, true, true}},
		"leader is overloaded":     {fault: refuse, leads: true, applies: true},
		"follower fails":           {fault: func() error { return errors.New("bug") }, applies: true, want: outcome{stuck: true, hung: true}},
		"follower of stuck leader": {fault: hang, leaderStuck: true, want: outcome{stuck: true}},
		"disk stalls":              {fault: hang, leads: true, excused: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			member, start := &fakeMember{leads: tc.leads, applies: tc.applies}, time.Now()
			var hung atomic.Bool
			p := &Progress{
				Raft: member, Revision: member.revision, Logger: slog.New(slog.DiscardHandler), OnHung: func(string) { hung.Store(true) },
				IsExcused: func() bool { return tc.excused }, IsLeaderStuck: func(context.Context) bool { return tc.leaderStuck },
				Probes: []Probe{{"reads", func(context.Context) error { return nil }}, {"writes", func(context.Context) error {
					if time.Since(start) > faultTime {
						return nil
					}
					return tc.fault()
				}}},
			}
			go p.RunProbes(t.Context())
			go p.Watch(t.Context())
			time.Sleep(faultTime / 2)
			if got := (outcome{p.Stuck() == "writes", member.resigned.Load(), hung.Load()}); got != tc.want {
				t.Errorf("%s: got %+v, want %+v", name, got, tc.want)
			}
			time.Sleep(faultTime)
			if p.Stuck() != "" || p.IsSuspect() || p.IsFailing() {
				t.Errorf("%s: the stall has outlasted its cause", name)
			}
		})
	}
}
