//go:build linux

package engine

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/testing/protocmp"

	"trivet/cluster/consensus/replica"
	"trivet/fsm"
	"trivet/internal/errs"
	commandv1 "trivet/proto/trivet/command/v1"
)

// onWire returns err as a gRPC client would see it.
func onWire(err error) error { return errs.Status(transportError(err)) }

// checkIdenticalAttempts checks that every attempt had the same command and request
// number.
func (r *fixture) checkIdenticalAttempts() {
	r.t.Helper()
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, c := range r.proposed {
		if d := cmp.Diff(r.proposed[0], c, protocmp.Transform()); d != "" {
			r.t.Errorf("attempts differ (-first +other):\n%s", d)
		}
		if c.GetRequestId().GetNumber() == 0 {
			r.t.Errorf("command has no request number: %v", c)
		}
	}
}

func TestWriteOnTheLeader(t *testing.T) {
	withFixture(t, func(t *testing.T, r *fixture) {
		r.setLeader("self")
		r.propose = acceptFrom(7)
		out := make(chan error, 1)
		go func() {
			res, err := r.Propose(t.Context(), "me", nil, put("k"))
			if err == nil && res.GetRevision() != 7 {
				err = fmt.Errorf("result %v", res)
			}
			out <- err
		}()
		synctest.Wait()
		select {
		case err := <-out:
			t.Fatalf("Propose returned before the write was applied locally: %v", err)
		default:
		}
		r.apply(7)
		if err := <-out; err != nil {
			t.Fatal(err)
		}
		c := r.proposed[0]
		want := &commandv1.RequestId{Writer: "server/self/" + bootID, Number: 1, Lowest: 1, PayloadDigest: c.GetRequestId().GetPayloadDigest()}
		if d := cmp.Diff(want, c.GetRequestId(), protocmp.Transform()); d != "" {
			t.Errorf("request id (-want +got):\n%s", d)
		}
		if len(c.GetRequestId().GetPayloadDigest()) != digestBytes || c.GetIdentity() != "me" || c.GetVersion() != fsm.CommandVersion {
			t.Errorf("command %v lacks digest, identity or version", c)
		}
	})
}

func TestRetryKeepsRequestNumber(t *testing.T) {
	withFixture(t, func(t *testing.T, r *fixture) {
		r.setLeader("self")
		r.apply(100)
		n := 0
		r.propose = func(ctx context.Context, cmds []*commandv1.Command) ([]*commandv1.Result, error) {
			n++
			if n < 4 {
				return nil, fmt.Errorf("%w: leadership lost", replica.ErrUnknownOutcome)
			}
			return acceptFrom(5)(ctx, cmds)
		}
		if _, err := r.Propose(t.Context(), "me", nil, put("k")); err != nil {
			t.Fatal(err)
		}
		if len(r.attempts()) != 4 {
			t.Errorf("%d attempts, want 4", len(r.attempts()))
		}
		r.checkIdenticalAttempts()
	})
}

func TestCallersOwnNumberIsKept(t *testing.T) {
	withFixture(t, func(t *testing.T, r *fixture) {
		r.setLeader("b")
		r.apply(100)
		r.addPeer("b").propose = acceptFrom(5)
		req := &Request{Writer: "client/x", Number: 9, Lowest: 4}
		if _, err := r.Propose(t.Context(), "me", req, put("k")); err != nil {
			t.Fatal(err)
		}
		got := r.proposed[0].GetRequestId()
		if got.GetWriter() != "client/x" || got.GetNumber() != 9 || got.GetLowest() != 4 {
			t.Errorf("request id %v", got)
		}
		// The server's own sequence is unaffected.
		if _, err := r.Propose(t.Context(), "me", nil, put("k")); err != nil {
			t.Fatal(err)
		}
		if got := r.proposed[1].GetRequestId(); got.GetNumber() != 1 {
			t.Errorf("this server's first number is %d", got.GetNumber())
		}
	})
}

// A write is retried at the new leader without delay.
func TestFollowsTheLeader(t *testing.T) {
	withFixture(t, func(t *testing.T, r *fixture) {
		r.apply(100)
		old, next := r.addPeer("b"), r.addPeer("c")
		next.propose = acceptFrom(5)
		old.propose = func(context.Context, []*commandv1.Command) ([]*commandv1.Result, error) {
			r.setLeader("c")
			return nil, replica.ErrNotLeader
		}
		r.setLeader("b")
		elapsed := measure(func() {
			if _, err := r.Propose(t.Context(), "me", nil, put("k")); err != nil {
				t.Fatal(err)
			}
		})
		if elapsed != 0 {
			t.Errorf("took %s, want no pause: the change of leader was known", elapsed)
		}
		if d := cmp.Diff([]string{"b", "c"}, r.attempts()); d != "" {
			t.Errorf("attempts (-want +got):\n%s", d)
		}
		r.checkIdenticalAttempts()
	})
}

func TestProposeWaitsForLeader(t *testing.T) {
	withFixture(t, func(t *testing.T, r *fixture) {
		r.apply(100)
		r.addPeer("b").propose = acceptFrom(5)
		out := make(chan error, 1)
		go func() {
			_, err := r.Propose(t.Context(), "me", nil, put("k"))
			out <- err
		}()
		time.Sleep(4900 * time.Millisecond)
		elapsed := measure(func() {
			r.setLeader("b")
			if err := <-out; err != nil {
				t.Error(err)
			}
		})
		if elapsed != 0 {
			t.Errorf("took another %s after a leader was known", elapsed)
		}
	})
}

func TestGivesUpWithoutALeader(t *testing.T) {
	for name, lead := range map[string]string{"unknown": "", "unreachable": "gone", "deposed": "b"} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, func(t *testing.T, r *fixture) {
				r.addPeer("b")
				r.setLeader(lead)
				var err error
				elapsed := measure(func() { _, err = r.Propose(t.Context(), "me", nil, put("k")) })
				e := errs.From(err)
				if e == nil || e.Code != codes.Unavailable || e.Reason != "NO_LEADER" || e.RetryAfter == 0 || e.Hint == "" {
					t.Errorf("got %+v, want Unavailable, NO_LEADER with a hint and a time to retry", e)
				}
				if elapsed < leaderTimeout || elapsed > leaderTimeout+100*time.Millisecond {
					t.Errorf("gave up after %s, want %s", elapsed, leaderTimeout)
				}
			})
		})
	}
}

// Once an attempt may have taken effect, later errors must not imply otherwise.
func TestUnknownOutcomeIsNeverHidden(t *testing.T) {
	for name, then := range map[string]error{
		"not leader": replica.ErrNotLeader,
		"busy":       replica.ErrBusy,
		"closed":     replica.ErrClosed,
	} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, func(t *testing.T, r *fixture) {
				n := 0
				p := r.addPeer("b")
				p.propose = func(context.Context, []*commandv1.Command) ([]*commandv1.Result, error) {
					n++
					if n == 1 {
						return nil, replica.ErrUnknownOutcome
					}
					return nil, then
				}
				r.setLeader("b")
				_, err := r.Propose(t.Context(), "me", nil, put("k"))
				e := errs.From(err)
				if e == nil || e.Code != codes.Unavailable || e.Reason != "UNKNOWN_OUTCOME" || e.Hint == "" {
					t.Errorf("got %+v, want Unavailable, UNKNOWN_OUTCOME with a hint", e)
				}
			})
		})
	}
}

func TestBrokenConnectionIsAnUnknownOutcome(t *testing.T) {
	withFixture(t, func(t *testing.T, r *fixture) {
		r.apply(100)
		n := 0
		p := r.addPeer("b")
		p.propose = func(ctx context.Context, cmds []*commandv1.Command) ([]*commandv1.Result, error) {
			n++
			if n == 1 {
				return nil, status.Error(codes.Unavailable, "error reading from server: EOF")
			}
			return acceptFrom(3)(ctx, cmds)
		}
		r.setLeader("b")
		if _, err := r.Propose(t.Context(), "me", nil, put("k")); err != nil {
			t.Fatal(err)
		}
		r.checkIdenticalAttempts()
		n = -1000
		p.propose = func(context.Context, []*commandv1.Command) ([]*commandv1.Result, error) {
			return nil, status.Error(codes.Unavailable, "error reading from server: EOF")
		}
		if _, err := r.Propose(t.Context(), "me", nil, put("k")); errs.Reason(err) != "UNKNOWN_OUTCOME" {
			t.Errorf("got %v (%s), want UNKNOWN_OUTCOME", err, errs.Reason(err))
		}
	})
}

func TestBackpressureAndSizeAreFinal(t *testing.T) {
	for _, c := range []struct {
		err    error
		code   codes.Code
		reason string
	}{
		{replica.ErrBusy, codes.ResourceExhausted, "BACKPRESSURE"},
		{replica.ErrTooLarge, codes.InvalidArgument, "TOO_LARGE"},
	} {
		for _, lead := range []string{"self", "b"} {
			withFixture(t, func(t *testing.T, r *fixture) {
				refuse := func(context.Context, []*commandv1.Command) ([]*commandv1.Result, error) { return nil, c.err }
				r.propose, r.addPeer("b").propose = refuse, refuse
				r.setLeader(lead)
				var err error
				if elapsed := measure(func() { _, err = r.Propose(t.Context(), "me", nil, put("k")) }); elapsed != 0 {
					t.Errorf("%v: took %s", c.err, elapsed)
				}
				if errs.Code(err) != c.code || errs.Reason(err) != c.reason {
					t.Errorf("%v at %s became %s %s, want %s %s", c.err, lead, errs.Code(err), errs.Reason(err), c.code, c.reason)
				}
			})
		}
	}
}

// A paused leader returns neither a response nor an error.
func TestHungLeaderIsAbandonedWhenAnotherIsElected(t *testing.T) {
	withFixture(t, func(t *testing.T, r *fixture) {
		r.apply(100)
		r.addPeer("b").propose = hang
		r.addPeer("c").propose = acceptFrom(5)
		r.setLeader("b")
		out := make(chan error, 1)
		go func() {
			_, err := r.Propose(t.Context(), "me", nil, put("k"))
			out <- err
		}()
		time.Sleep(time.Second)
		elapsed := measure(func() {
			r.setLeader("c")
			if err := <-out; err != nil {
				t.Error(err)
			}
		})
		if elapsed > retryInterval {
			t.Errorf("took %s after the election", elapsed)
		}
		if d := cmp.Diff([]string{"b", "c"}, r.attempts()); d != "" {
			t.Errorf("attempts (-want +got):\n%s", d)
		}
		r.checkIdenticalAttempts()
	})
}

// A long disk stall does not count as time without a leader.
func TestSlowLeaderRestartsTimeout(t *testing.T) {
	withFixture(t, func(t *testing.T, r *fixture) {
		r.apply(100)
		r.addPeer("b").propose = func(context.Context, []*commandv1.Command) ([]*commandv1.Result, error) {
			time.Sleep(8 * time.Second)
			r.setLeader("")
			return nil, replica.ErrUnknownOutcome
		}
		r.addPeer("c").propose = acceptFrom(5)
		r.setLeader("b")
		out := make(chan error, 1)
		go func() {
			_, err := r.Propose(t.Context(), "me", nil, put("k"))
			out <- err
		}()
		time.Sleep(11 * time.Second)
		r.setLeader("c")
		if err := <-out; err != nil {
			t.Error(err)
		}
	})
}

func TestProposeDeadlineReason(t *testing.T) {
	for name, c := range map[string]struct{ lead, reason string }{
		"write in progress": {"b", "UNKNOWN_OUTCOME"},
		"no leader":         {"", "NO_LEADER"},
	} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, func(t *testing.T, r *fixture) {
				r.addPeer("b").propose = hang
				r.setLeader(c.lead)
				ctx, cancel := context.WithTimeout(t.Context(), time.Second)
				defer cancel()
				_, err := r.Propose(ctx, "me", nil, put("k"))
				if errs.Code(err) != codes.DeadlineExceeded || errs.Reason(err) != c.reason {
					t.Errorf("got %v (%s %s), want DeadlineExceeded %s", err, errs.Code(err), errs.Reason(err), c.reason)
				}
			})
		})
	}
}

func TestMissingResultsAreRetried(t *testing.T) {
	withFixture(t, func(t *testing.T, r *fixture) {
		r.apply(100)
		n := 0
		r.addPeer("b").propose = func(ctx context.Context, cmds []*commandv1.Command) ([]*commandv1.Result, error) {
			n++
			if n == 1 {
				return nil, nil
			}
			return acceptFrom(5)(ctx, cmds)
		}
		r.setLeader("b")
		if _, err := r.Propose(t.Context(), "me", nil, put("k")); err != nil {
			t.Error(err)
		}
		r.checkIdenticalAttempts()
	})
}

func TestRejectedCommand(t *testing.T) {
	withFixture(t, func(t *testing.T, r *fixture) {
		r.setLeader("self")
		r.apply(100)
		r.propose = func(context.Context, []*commandv1.Command) ([]*commandv1.Result, error) {
			return []*commandv1.Result{{
				Revision: 3, Code: commandv1.Code_CODE_FAILED_PRECONDITION, Reason: "INTERCEPT_CONFLICT", Message: "taken", Hint: "use --force",
			}}, nil
		}
		res, err := r.Propose(t.Context(), "me", nil, put("k"))
		e := errs.From(err)
		if e == nil || e.Code != codes.FailedPrecondition || e.Reason != "INTERCEPT_CONFLICT" || e.Message != "taken" || e.Hint != "use --force" {
			t.Errorf("got %+v", e)
		}
		if res.GetRevision() != 3 {
			t.Errorf("the result is %v", res)
		}
		if len(r.attempts()) != 1 {
			t.Errorf("%d attempts, want 1", len(r.attempts()))
		}
	})
}

func TestProposeOnLaggingServer(t *testing.T) {
	withFixture(t, func(t *testing.T, r *fixture) {
		r.setLeader("b")
		r.addPeer("b").propose = acceptFrom(50)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := r.Propose(ctx, "me", nil, put("k"))
		if errs.Code(err) != codes.Unavailable || errs.Reason(err) != "COMMITTED" {
			t.Errorf("got %v (%s), want COMMITTED", err, errs.Reason(err))
		}
	})
}

func TestForwardedWritesAreNotForwardedAgain(t *testing.T) {
	withFixture(t, func(t *testing.T, r *fixture) {
		r.addPeer("b").propose = acceptFrom(5)
		r.setLeader("b")
		_, err := r.ProposeLocal(t.Context(), []*commandv1.Command{put("k")})
		if errs.Code(err) != codes.Unavailable || errs.Reason(err) != "NOT_LEADER" {
			t.Errorf("got %v (%s), want NOT_LEADER", err, errs.Reason(err))
		}
		r.propose = func(context.Context, []*commandv1.Command) ([]*commandv1.Result, error) {
			return nil, fmt.Errorf("%w: %w", replica.ErrUnknownOutcome, replica.ErrClosed)
		}
		// The replica is closing, but the command may still commit.
		if _, err = r.ProposeLocal(t.Context(), []*commandv1.Command{put("k")}); errs.Reason(err) != "UNKNOWN_OUTCOME" {
			t.Errorf("got %v (%s), want UNKNOWN_OUTCOME", err, errs.Reason(err))
		}
		if d := cmp.Diff([]string{"self", "self"}, r.attempts()); d != "" {
			t.Errorf("attempts (-want +got):\n%s", d)
		}
	})
}

func TestWriteWindow(t *testing.T) {
	withFixture(t, func(t *testing.T, r *fixture) {
		r.apply(1 << 40)
		answer := make(map[uint64]chan struct{})
		r.setLeader("self")
		r.propose = func(ctx context.Context, cmds []*commandv1.Command) ([]*commandv1.Result, error) {
			r.mu.Lock()
			ch := make(chan struct{})
			answer[cmds[0].GetRequestId().GetNumber()] = ch
			r.mu.Unlock()
			<-ch
			return acceptFrom(1)(ctx, cmds)
		}
		done := make(chan error, window+10)
		write := func() {
			go func() {
				_, err := r.Propose(t.Context(), "me", nil, put("k"))
				done <- err
			}()
			synctest.Wait()
		}
		for range window + 1 {
			write()
		}
		if n := len(answer); n != window {
			t.Fatalf("%d are outstanding, want %d", n, window)
		}
		// Finishing request 2 does not move the window past request 1.
		close(answer[2])
		synctest.Wait()
		if n := len(answer); n != window {
			t.Fatalf("%d requests sent, want %d", n, window)
		}
		close(answer[1])
		synctest.Wait()
		if answer[window+1] == nil {
			t.Fatal("the blocked request was not sent")
		}
		last := r.proposed[len(r.proposed)-1].GetRequestId()
		if last.GetNumber() != window+1 || last.GetLowest() != 3 {
			t.Errorf("number, lowest = %d, %d; want %d, 3", last.GetNumber(), last.GetLowest(), window+1)
		}
		for n := uint64(3); n <= window+1; n++ {
			close(answer[n])
		}
		for range window + 1 {
			if err := <-done; err != nil {
				t.Error(err)
			}
		}
	})
}

func TestFullWindowEndsWithTheContext(t *testing.T) {
	withFixture(t, func(t *testing.T, r *fixture) {
		r.propose = hang
		r.setLeader("self")
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		done := make(chan error, window+1)
		for range window + 1 {
			go func() {
				_, err := r.Propose(ctx, "me", nil, put("k"))
				done <- err
			}()
		}
		for range window + 1 {
			if err := <-done; errs.Code(err) != codes.DeadlineExceeded {
				t.Fatalf("got %v, want DeadlineExceeded", err)
			}
		}
		if n := len(r.attempts()); n != window {
			t.Errorf("%d attempts, want %d", n, window)
		}
	})
}

func TestDigestCoversOnlyOperation(t *testing.T) {
	a, err := new(Engine).payloadDigest(&commandv1.Command{Version: 1, Identity: "x", StampedId: "y", Op: put("k").GetOp()})
	if err != nil {
		t.Fatal(err)
	}
	b, err := new(Engine).payloadDigest(&commandv1.Command{Version: 1, Time: 5, ExpectedTerm: 3, Op: put("k").GetOp()})
	if err != nil {
		t.Fatal(err)
	}
	if string(a) != string(b) {
		t.Error("stamps change the digest")
	}
	if c, _ := new(Engine).payloadDigest(&commandv1.Command{Version: 1, Op: put("other").GetOp()}); string(a) == string(c) {
		t.Error("another operation has the same digest")
	}
}

func TestTransportErrorPassthrough(t *testing.T) {
	other := errors.New("other")
	if got := transportError(other); got != other {
		t.Errorf("got %v", got)
	}
	if got := transportError(nil); got != nil {
		t.Errorf("got %v for nil", got)
	}
}
