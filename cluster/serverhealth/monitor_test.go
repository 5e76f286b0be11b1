//go:build linux

package serverhealth

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/health"
)

// A fakeServer is the surroundings of a Monitor. It has the ID "self", and its peers are "b" and "c".
type fakeServer struct {
	*Monitor

	mu sync.Mutex
	fakeState
}

type fakeState struct {
	leader      string
	term        uint64
	silentSince time.Time // zero while the leader is heard
	cut         bool      // whether queries time out
	own, peer   Facts
	write       func() error // the probe of Writes
	applies     bool
	revision    uint64

	successor          string
	withheld, exited   bool
	disconnects, moves int
}

func (s *fakeServer) get() fakeState {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.fakeState
}

func (s *fakeServer) set(change func(*fakeState)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	change(&s.fakeState)
}

type fakeRaft struct{ *fakeServer }

func (fakeRaft) ID() string                     { return "self" }
func (fakeRaft) ElectionTimeout() time.Duration { return time.Second }
func (fakeRaft) DeferElections(bool) error      { return nil }
func (fakeRaft) Voters() map[string]string {
	return map[string]string{"self": "a:1", "b": "b:1", "c": "c:1"}
}
func (r fakeRaft) Term() uint64               { return r.get().term }
func (r fakeRaft) WithholdHeartbeats(on bool) { r.set(func(s *fakeState) { s.withheld = on }) }

func (r fakeRaft) TransferLeadership(id, _ string) error {
	r.set(func(s *fakeState) { s.successor, s.moves = id, s.moves+1 })
	return errors.New("the main loop hangs")
}

func (r fakeRaft) Leader() (id, address string) {
	if time.Since(r.LastContact()) >= r.ElectionTimeout() {
		return "", ""
	}
	return r.get().leader, "leader:7400"
}

func (r fakeRaft) LastContact() time.Time {
	if since := r.get().silentSince; !since.IsZero() {
		return since
	}
	return time.Now()
}

func startServer(t *testing.T, state fakeState) *fakeServer {
	s := &fakeServer{fakeState: state}
	s.Monitor = &Monitor{
		Raft: fakeRaft{s}, Logger: slog.New(slog.DiscardHandler),
		Sense: func() View { return View{Facts: s.get().own, Leads: s.get().leader == "self", CaughtUp: true} },
		Query: func(ctx context.Context, _, _ string) (Facts, error) {
			if s.get().cut {
				<-ctx.Done()
			}
			return s.get().peer, ctx.Err()
		},
		Revision: func() uint64 {
			if s.get().applies {
				s.set(func(s *fakeState) { s.revision++ })
			}
			return s.get().revision
		},
		Disconnect: func() { s.set(func(s *fakeState) { s.disconnects++ }) },
		Exit:       func(string) { s.set(func(s *fakeState) { s.exited = true }) },
	}
	for o := range Outcomes {
		s.Probes[o] = func(context.Context) error {
			if write := s.get().write; o == Writes && write != nil {
				return write()
			}
			return nil
		}
	}
	for _, task := range s.Tasks() {
		go task(t.Context())
	}
	return s
}

func TestHangs(t *testing.T) {
	const faultTime = time.Minute
	block := func() error { time.Sleep(faultTime); return nil }
	refuse := func() error { return errs.Errorf(codes.ResourceExhausted, "busy") }
	var late, frozen Facts
	late.Overdue[Commits], frozen.PendingWrite = faultTime, faultTime
	type outcome struct {
		state                 health.State
		serves, resigns, exit bool
	}
	for name, tc := range map[string]struct {
		fakeState
		want outcome
	}{
		"healthy":                  {fakeState{leader: "self"}, outcome{state: health.Healthy, serves: true}},
		"leader hangs":             {fakeState{leader: "self", write: block, applies: true}, outcome{health.Hung, false, true, true}},
		"leader only refuses":      {fakeState{leader: "self", write: refuse}, outcome{health.Hung, false, true, true}},
		"leader is overloaded":     {fakeState{leader: "self", write: refuse, applies: true}, outcome{state: health.Healthy, serves: true}},
		"follower fails":           {fakeState{leader: "b", write: func() error { return errors.New("bug") }}, outcome{state: health.Hung, exit: true}},
		"follower of a hung one":   {fakeState{leader: "b", write: block, peer: late}, outcome{state: health.Stalled}},
		"the leader's disk stalls": {fakeState{leader: "self", write: block, own: frozen}, outcome{state: health.Stalled, resigns: true}},
		"all disks stall":          {fakeState{leader: "self", write: block, own: frozen, peer: frozen}, outcome{state: health.Stalled}},
		"followers' disks stall":   {fakeState{leader: "self", write: block, peer: frozen}, outcome{state: health.Stalled}},
	} {
		synctest.Test(t, func(t *testing.T) {
			s := startServer(t, tc.fakeState)
			time.Sleep(faultTime / 2)
			d, state := s.Decide(), s.get()
			if got := (outcome{d.State, d.Serve, state.withheld, state.exited}); got != tc.want || state.withheld != (state.successor != "") {
				t.Errorf("%s: got %+v and the successor %q, want %+v", name, got, state.successor, tc.want)
			}
			if limit := int(faultTime / 2 / (transferPause * time.Second)); state.moves > limit {
				t.Errorf("%s: %d transfers were tried", name, state.moves)
			}
			s.set(func(s *fakeState) { *s = fakeState{leader: s.leader} })
			time.Sleep(2 * faultTime)
			if d := s.Decide(); d.State != health.Healthy || s.View().HitBug || s.get().withheld {
				t.Errorf("%s: the fault has outlasted its cause: %+v", name, d)
			}
		})
	}
}

func TestFollowerThatCannotReachTheLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := startServer(t, fakeState{leader: "b"})
		for _, step := range []struct {
			cut   bool
			lasts time.Duration
			want  string
		}{{false, time.Minute, health.OK}, {true, oneWayAfter, health.OK}, {true, oneWayAfter, health.Critical}, {false, oneWayAfter, health.OK}} {
			s.set(func(s *fakeState) { s.cut = step.cut })
			time.Sleep(step.lasts)
			if c, d := s.CheckLeader(), s.Decide(); c.Level != step.want || d.Serve != (step.want == health.OK) {
				t.Errorf("after %+v: CheckLeader() = %+v, Decide() = %+v", step, c, d)
			}
		}
	})
}

func TestCutOffDiffersFromElection(t *testing.T) {
	for _, cutOff := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			s := startServer(t, fakeState{leader: "b", silentSince: time.Now(), cut: cutOff})
			time.Sleep(3 * time.Second / 2)
			if d := s.Decide(); s.IsCutOff() != cutOff || d.Serve == cutOff {
				t.Errorf("cut off is %t, but IsCutOff() = %t and Decide() = %+v", cutOff, s.IsCutOff(), d)
			}
			time.Sleep(cutOffTimeout + time.Second)
			if n := s.get().disconnects; (n == 1) != cutOff {
				t.Errorf("cut off is %t, and clients were disconnected %d times", cutOff, n)
			}
			time.Sleep(time.Minute)
			s.set(func(s *fakeState) { s.silentSince, s.cut = time.Time{}, false })
			if d := s.Decide(); s.IsCutOff() || !d.Serve || !d.Ready || s.get().disconnects != 1 {
				t.Errorf("the server hears a leader again, but decides %+v after %d disconnects", d, s.get().disconnects)
			}
		})
	}
}

func TestFrequentElections(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := startServer(t, fakeState{leader: "b"})
		time.Sleep(time.Second)
		for n := 1; n <= maxElections+1; n++ {
			s.set(func(s *fakeState) { s.term++ })
			time.Sleep(10 * time.Second)
			if c := s.CheckElections(); (c.Level == health.Warning) != (n > maxElections) {
				t.Errorf("after %d elections: %+v", n, c)
			}
		}
		time.Sleep(electionWindow)
		if c := s.CheckElections(); c.Level != health.OK {
			t.Errorf("after a quiet period: %+v", c)
		}
	})
}
