//go:build linux

package chaos

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"syscall"
	"time"

	"github.com/prometheus/procfs"

	"trivet/internal/timing/retry"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/test/kit/fault"
	"trivet/test/kit/netsim"
)

const (
	// transferTimeout bounds a leadership transfer, including retries.
	transferTimeout = 5 * time.Second
	// queuedReads is the number of reads sent to a paused server: several per key.
	// queuedReadsDelay lets them reach its socket.
	queuedReads, queuedReadsDelay = 24, 100 * time.Millisecond
)

func (r *run) killOne(ctx context.Context) error {
	s := r.target
	return sequence(ctx, apply(r.killServer, s), r.holdAvailable, apply(r.startServer, s))
}

func (r *run) killTwo(ctx context.Context) error {
	victims := r.others(r.target)
	return sequence(ctx, apply(r.killServer, victims...), r.hold, apply(r.startServer, victims...))
}

func (r *run) killAll(ctx context.Context) error {
	return sequence(ctx, apply(r.killServer, r.servers...), apply(r.startServer, r.servers...))
}

// whilePaused runs f while victims are stopped by SIGSTOP.
func (r *run) whilePaused(ctx context.Context, f action, victims ...*server) (err error) {
	defer func() {
		for _, s := range victims {
			err = errors.Join(err, s.Signal(syscall.SIGCONT))
		}
	}()
	for _, s := range victims {
		r.logf("  pause %s", s.Name)
		if err := sequence(ctx, apply(s.Signal, syscall.SIGSTOP), r.eventually(CheckFault, apply(checkPaused, s))); err != nil {
			return err
		}
	}
	return f(ctx)
}

func checkPaused(s *server) error {
	proc, err := procfs.NewProc(s.PID())
	if err != nil {
		return err
	}
	stat, err := proc.Stat()
	if err == nil && stat.State != "T" {
		err = fmt.Errorf("%s is in state %s after SIGSTOP", s.Name, stat.State)
	}
	return err
}

// freezeOne pauses a server and queues reads that it must not serve from its stale state
// when it resumes.
func (r *run) freezeOne(ctx context.Context) error {
	s := r.target
	if pick(r, true, false) && !r.rootless {
		// Responses to the server are then in flight, and it could mistake them for fresh ones.
		defer r.net.Heal()
		r.currentStep().About += ", one second after adding latency between the servers"
		if err := sequence(ctx, r.setRule(r.serverLinks(), netsim.Rule{Delay: 25 * time.Millisecond}), pause(time.Second)); err != nil {
			return err
		}
	}
	waitForReads := func() {}
	queueReads := func(ctx context.Context) error {
		waitForReads = r.load.ReadBurst(ctx, slices.Index(r.servers, s), queuedReads)
		return retry.Sleep(ctx, queuedReadsDelay)
	}
	err := r.whilePaused(ctx, steps(r.holdAvailable, queueReads), s)
	waitForReads()
	return err
}

// freezeAll pauses all servers, as suspending the machine would.
func (r *run) freezeAll(ctx context.Context) error { return r.whilePaused(ctx, r.hold, r.servers...) }

func (r *run) shutDown(s *server) error {
	r.logf("  stop %s", s.Name)
	if err := errors.Join(r.checkProcesses(), s.Stop()); err != nil {
		return err
	}
	s.down = true
	if state := s.ExitState(); !state.Success() {
		return fmt.Errorf("%s failed after SIGTERM: %s", s.Name, state)
	}
	return nil
}

func (r *run) restarts(s *server) action {
	return steps(apply(r.shutDown, s), r.holdAvailable, apply(r.startServer, s))
}

func (r *run) restartOne(ctx context.Context) error { return r.restarts(r.target)(ctx) }

func (r *run) restartInTurn(ctx context.Context) error {
	for _, s := range r.servers {
		if err := sequence(ctx, r.restarts(s), r.within(healTimeout, CheckRecovery, r.checkHealthy)); err != nil {
			return err
		}
	}
	return nil
}

// jumpClock offsets a server's wall clock and tries to make it the leader, whose clock
// timestamps all commands.
func (r *run) jumpClock(ctx context.Context) error {
	s := r.target
	offset := pick(r, -time.Hour, -time.Minute, -5*time.Second, 5*time.Second, time.Minute, time.Hour, 25*time.Hour)
	return r.withFaults(ctx, s, fault.Faults{ClockOffset: offset}, func(ctx context.Context) error {
		// Move leadership away first: a leader reads the wall clock when its term starts.
		for _, to := range []*server{r.others(s)[0], s} {
			// Errors are tolerated: a server that detects its clock skew may refuse to lead.
			r.logf("  transfer leadership to %s: %v", to.Name, r.transferLeadership(ctx, to))
		}
		return r.holdAvailable(ctx)
	})
}

func (r *run) transferLeadership(ctx context.Context, to *server) error {
	return r.within(transferTimeout, CheckFault, func(ctx context.Context) error {
		leader, _, err := r.leaderOf(ctx, to)
		if err != nil || leader == to {
			return err
		}
		return errors.Join(fmt.Errorf("leader is %s", leader.Name), r.requestTransfer(ctx, leader, to.Name))
	})(ctx)
}

// requestTransfer asks via to move the leadership to the named server, or to any.
func (r *run) requestTransfer(ctx context.Context, via *server, to string) error {
	ctx, cancel := context.WithTimeout(ctx, 3*rpcTimeout)
	defer cancel()
	_, err := r.control(via).TransferLeadership(ctx, &operatorv1.TransferLeadershipRequest{To: to})
	return err
}

// transferRepeatedly requests 3 to 8 leadership transfers in quick succession.
func (r *run) transferRepeatedly(ctx context.Context) error {
	before, done := r.highestTerm(ctx), 0
	for range 3 + r.rnd.IntN(6) {
		if r.requestTransfer(ctx, pick(r, r.servers...), "") == nil {
			done++
		}
		if err := retry.Sleep(ctx, r.between(50*time.Millisecond, 600*time.Millisecond)); err != nil {
			return err
		}
	}
	if err := r.holdAvailable(ctx); err != nil {
		return err
	}
	after := r.highestTerm(ctx)
	r.logf("  %d transfers succeeded, terms %d to %d", done, before, after)
	if done == 0 || after <= before {
		return errors.New("leadership did not move")
	}
	return nil
}

// highestTerm returns 0 if no server is reachable.
func (r *run) highestTerm(ctx context.Context) (term uint64) {
	for _, s := range r.servers {
		st, _ := r.statusOf(ctx, s)
		term = max(term, st.GetTerm())
	}
	return term
}
