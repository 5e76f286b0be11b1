package actor

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"
)

// request is a message that expects an int reply.
type request struct {
	kind  string
	reply Reply[int]
}

func ask(ctx context.Context, ref Ref[request], kind string) (int, error) {
	return Ask(ctx, ref, func(r Reply[int]) request { return request{kind, r} })
}

func spawnResponder(t *testing.T, s *System) Ref[request] {
	t.Helper()
	return mustSpawn(t, s, script[request]{handle: func(c *Ctx[request], q request) error {
		switch q.kind {
		case "answer":
			q.reply.Send(42)
		case "twice":
			q.reply.Send(1)
			q.reply.Send(2)
			q.reply.Fail(errBoom)
		case "refuse":
			q.reply.Fail(errBoom)
		case "refuse without a reason":
			q.reply.Fail(nil)
		case "late":
			c.Go("late", func(_ context.Context) request {
				time.Sleep(time.Hour)
				q.reply.Send(1)
				return request{kind: "done"}
			})
		case "forget and stop":
			c.StopSelf()
		case "fail":
			return errBoom
		case "panic":
			panic(errBoom)
		case "ask inside":
			_, err := ask(c.Context(), c.Self(), "answer")
			q.reply.Fail(err)
		case "push inside":
			q.reply.Fail(c.Self().Push(c.Context(), request{}))
		case "ask from a worker":
			c.Go("asks", func(ctx context.Context) request {
				if v, err := ask(ctx, c.Self(), "answer"); err != nil {
					q.reply.Fail(err)
				} else {
					q.reply.Send(v)
				}
				return request{}
			})
		case "hold":
			<-c.Context().Done()
		}
		return nil
	}}.spec("oracle"))
}

func TestAsk(t *testing.T) {
	for _, tt := range []struct {
		kind string
		want int
		err  error
	}{
		{kind: "answer", want: 42},
		{kind: "twice", want: 1},
		{kind: "refuse", err: errBoom},
		{kind: "late", err: context.DeadlineExceeded},
		{kind: "forget and stop", err: ErrStopped},
		{kind: "fail", err: ErrFailed},
		{kind: "fail", err: errBoom},
		{kind: "panic", err: ErrFailed},
		{kind: "panic", err: errBoom},
		{kind: "ask inside", err: ErrInsideActor},
		{kind: "push inside", err: ErrInsideActor},
		{kind: "ask from a worker", want: 42},
	} {
		t.Run(tt.kind, func(t *testing.T) {
			bubble(t, Options{}, func(t *testing.T, s *System) {
				ref := spawnResponder(t, s)
				got, err := ask(testContext(t), ref, tt.kind)
				wantErr(t, "ask", err, tt.err)
				wantEqual(t, "answer", got, tt.want)
				time.Sleep(2 * time.Hour) // a late reply must be harmless
				synctest.Wait()
				if tt.err == ErrStopped {
					_, err := ask(testContext(t), ref, "answer")
					wantErr(t, "ask a stopped actor", err, ErrStopped)
					return
				}
				got, err = ask(testContext(t), ref, "answer")
				wantErr(t, "second ask", err, nil)
				wantEqual(t, "second answer", got, 42)
			})
		})
	}
}

func TestAskRefused(t *testing.T) {
	bubble(t, Options{}, func(t *testing.T, s *System) {
		ref := spawnResponder(t, s)
		if _, err := ask(testContext(t), ref, "refuse without a reason"); err == nil {
			t.Error("Ask() after Fail(nil) = nil, want an error")
		}
		ended, cancel := context.WithCancel(context.Background())
		cancel()
		_, err := ask(ended, ref, "answer")
		wantErr(t, "ask with a canceled context", err, context.Canceled)

		mustOffer(t, ref, request{kind: "hold"})
		synctest.Wait()
		queued := make(chan error, 1)
		go func() {
			_, err := ask(context.Background(), ref, "answer")
			queued <- err
		}()
		synctest.Wait()
		for ref.Offer(request{}) == nil {
		}
		_, err = ask(testContext(t), ref, "answer")
		wantErr(t, "ask with a full mailbox", err, ErrFull)
		ref.RequestStop()
		wantErr(t, "queued ask", <-queued, ErrStopped)
	})
}

// An Ask that is queued when its actor fails is answered by the next
// incarnation.
func TestAskSurvivesARestart(t *testing.T) {
	bubble(t, Options{}, func(t *testing.T, s *System) {
		ref := spawnResponder(t, s)
		mustOffer(t, ref, request{kind: "fail"})
		got, err := ask(testContext(t), ref, "answer")
		wantErr(t, "ask", err, nil)
		wantEqual(t, "answer", got, 42)
	})
}

func TestZeroReplyIsHarmless(_ *testing.T) {
	var r Reply[int]
	r.Send(1)
	r.Fail(errors.New("x"))
}
