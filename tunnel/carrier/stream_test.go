package carrier

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"os"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/net/nettest"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/tunnel"
	"trivet/tunnel/flow"
)

func TestStreamImplementsConn(t *testing.T) {
	for name, open := range directions {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t).start()
			nettest.TestConn(t, func() (net.Conn, net.Conn, func(), error) {
				a, b := open(f)
				return a, b, func() { a.Close(); b.Close() }, nil
			})
		})
	}
}

// simulateStream runs test on a stream opened by the node and on one opened by the client.
func simulateStream(t *testing.T, test func(t *testing.T, f *fixture, opener, acceptor *Stream)) {
	t.Helper()
	for name, open := range directions {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(t *testing.T, f *fixture) {
				a, b := open(f.start())
				test(t, f, a, b)
			})
		})
	}
}

func TestStreamsShareOneCarrier(t *testing.T) {
	simulate(t, func(t *testing.T, f *fixture) {
		f.start()
		for range 50 {
			for _, open := range directions {
				a, b := open(f)
				check(t, exchange(a, b, 10))
			}
		}
		time.Sleep(time.Minute)
		want := Stats{Carriers: 1, Streams: 100, Opened: 100, Out: 1050}
		if client, node := f.client.Stats(), f.node.Stats(); client != want || node != want {
			t.Errorf("Stats() = %+v on the client and %+v on the node, want %+v", client, node, want)
		}
		if n := f.dials.Load(); n != 1 {
			t.Errorf("client dialed %d times, want 1", n)
		}
	})
}

func TestHalfClose(t *testing.T) {
	simulateStream(t, func(t *testing.T, _ *fixture, a, b *Stream) {
		send(t, a, "request")
		check(t, a.CloseWrite())
		if _, err := a.Write([]byte("x")); err == nil {
			t.Error("Write() succeeded after CloseWrite")
		}
		check(t, readAll(t, b, "request"))
		send(t, b, "response")
		check(t, b.Close())
		check(t, readAll(t, a, "response"))
	})
}

func TestResetFollowsDataWhilePeerSends(t *testing.T) {
	simulateStream(t, func(t *testing.T, _ *fixture, a, b *Stream) {
		written := make(chan error, 1)
		go func() {
			_, err := a.Write(make([]byte, 1<<20))
			written <- err
		}()
		synctest.Wait()
		send(t, b, "too large")
		b.Reset(nil)
		wantReset(t, receive(t, written))
		wantReset(t, readAll(t, a, "too large"))
	})
}

func TestRejectedStream(t *testing.T) {
	simulateStream(t, func(t *testing.T, f *fixture, a, b *Stream) {
		b.Reset(errs.New(codes.Unavailable, tunnel.ReasonRejected, "connection refused").WithHint("start it"))
		err := a.WaitAccepted(t.Context())
		wantReason(t, err, tunnel.ReasonRejected)
		if hint := errs.From(err).Hint; hint != "start it" {
			t.Errorf("hint = %q, want the peer's", hint)
		}
		wantReason(t, readAll(t, a, ""), tunnel.ReasonRejected)
		if client, node := f.client.Stats().Rejected, f.node.Stats().Rejected; client != 1 || node != 1 {
			t.Errorf("Rejected = %d on the client and %d on the node, want 1", client, node)
		}
	})
}

func TestAcceptAfterFinReservesNoWindow(t *testing.T) {
	simulateStream(t, func(t *testing.T, f *fixture, a, b *Stream) {
		check(t, a.CloseWrite())
		synctest.Wait()
		before := f.nodeConfig.Budget.Used()
		b.Accept()
		check(t, a.WaitAccepted(t.Context()))
		if got := f.nodeConfig.Budget.Used(); got != before {
			t.Errorf("Used() = %d, want %d", got, before)
		}
	})
}

func TestStalledReadersDoNotBlockOtherStreams(t *testing.T) {
	simulate(t, func(t *testing.T, f *fixture) {
		const streams, budget = 64, 4 << 20
		f.nodeConfig.Budget.Bytes = budget
		f.start()
		data, total := randomBytes(budget), 0
		stalled := map[*Stream]int{}
		for range streams {
			a, b := f.inbound()
			b.Accept()
			check(t, a.SetWriteDeadline(time.Now().Add(time.Second)))
			n, err := a.Write(data)
			if !errors.Is(err, os.ErrDeadlineExceeded) {
				t.Fatalf("Write() = %d, %v; want a timeout", n, err)
			}
			check(t, a.CloseWrite())
			stalled[b], total = n, total+n
		}
		if limit := budget + streams*flow.MinWindow; total > limit {
			t.Errorf("%d bytes are buffered, want at most %d", total, limit)
		}
		a, b := f.inbound()
		check(t, exchange(a, b, 2*budget))
		for st, n := range stalled {
			check(t, readAll(t, st, string(data[:n])))
		}
	})
}

func TestStreamLimitAppliesBackpressure(t *testing.T) {
	simulate(t, func(t *testing.T, f *fixture) {
		f.clientConfig.MaxStreams = 2
		f.start()
		_, first := f.inbound()
		_, second := f.inbound()
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		if _, err := f.node.Open(ctx, testOwner, &carrierv1.Open{}); !errors.Is(err, context.DeadlineExceeded) {
			t.Fatalf("Open() at the limit = %v, want a timeout", err)
		}

		const waiting = 100
		for range waiting {
			f.wg.Go(func() {
				st, err := f.node.Open(t.Context(), testOwner, &carrierv1.Open{})
				if err != nil {
					t.Errorf("Open() = %v", err)
					return
				}
				_, _ = io.WriteString(st, "hello")
				st.Close()
			})
		}
		synctest.Wait()
		first.Close()
		second.Close()
		for range waiting {
			st := f.accept()
			check(t, readAll(t, st, "hello"))
			st.Close()
		}
	})
}

func TestOpenStopsWaitingForAbsentClient(t *testing.T) {
	simulate(t, func(t *testing.T, f *fixture) {
		f.clientConfig.MaxStreams = 1
		f.start().inbound()
		f.eachRelay((*relay).hang)
		ctx, cancel := context.WithTimeout(t.Context(), DefaultResumeTimeout/2)
		defer cancel()
		_, err := f.node.Open(ctx, testOwner, &carrierv1.Open{})
		wantReason(t, err, ReasonNoCarrier)
	})
}

func TestRefusalSparesOpenStreams(t *testing.T) {
	simulate(t, func(t *testing.T, f *fixture) {
		var full atomic.Bool
		f.nodeConfig.Admit = func() error {
			if full.Load() {
				return errs.Errorf(codes.ResourceExhausted, "no room")
			}
			return nil
		}
		a, b := f.start().outbound()
		full.Store(true)
		refused := f.own(f.client.Open(t.Context(), &carrierv1.Open{}))
		wantReason(t, refused.WaitAccepted(t.Context()), "RESOURCE_EXHAUSTED: no room")
		check(t, exchange(a, b, 10))
		full.Store(false)
		a, b = f.outbound()
		check(t, exchange(a, b, 10))
	})
}

func TestTenThousandStreams(t *testing.T) {
	for name, open := range directions {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(t *testing.T, f *fixture) {
				f.start()
				var openers, acceptors []*Stream
				for range 10_000 {
					a, b := open(f)
					openers, acceptors = append(openers, a), append(acceptors, b)
					f.wg.Go(func() {
						if err := a.WaitAccepted(t.Context()); err != nil {
							t.Errorf("WaitAccepted() = %v", err)
						}
					})
				}
				for i, b := range acceptors {
					b.Accept()
					check(t, exchange(openers[i], b, 10))
				}
			})
		})
	}
}

// The node must stop reading for a client that does not read, and keep its budget for others.
func TestStalledClientLeavesTheBudgetToOthers(t *testing.T) {
	simulate(t, func(t *testing.T, f *fixture) {
		const streams = 1000
		budget := &flow.Budget{Bytes: 64 << 20}
		f.nodeConfig.Budget = budget
		f.start()
		data := randomBytes(1 << 20)
		var stalled *Stream
		for range streams {
			a, b := f.inbound()
			b.Accept()
			app, conn := net.Pipe()
			defer app.Close()
			f.spliceConn(t.Context(), a, conn)
			f.wg.Go(func() { _, _ = app.Write(data) })
			stalled = b
		}
		time.Sleep(time.Minute) // on the bubble's clock
		if used := budget.Used(); used > budget.Bytes/2 {
			t.Errorf("stalled streams hold %d of %d bytes", used, budget.Bytes)
		}
		if n := f.node.Stats().Out; n > streams*uint64(len(data))/8 {
			t.Errorf("the node has sent %d bytes that nobody reads", n)
		}
		a, b := f.inbound()
		check(t, exchange(a, b, len(data)))
		got := make([]byte, len(data))
		if _, err := io.ReadFull(stalled, got); err != nil || !bytes.Equal(got, data) {
			t.Errorf("a stalled stream did not continue intact: %v", err)
		}
	})
}

func TestCloseNotifiesPeer(t *testing.T) {
	simulateStream(t, func(t *testing.T, f *fixture, a, b *Stream) {
		send(t, a, "partial")
		a.mux.endpoint.Close()
		wantReason(t, readAll(t, b, "partial"), "UNAVAILABLE: tunnel closed")
		if f.present() {
			t.Error("Present() = true after Close")
		}
	})
}

func TestFlushWaitsForCarrier(t *testing.T) {
	simulateStream(t, func(t *testing.T, f *fixture, a, b *Stream) {
		check(t, exchange(a, b, 10))
		f.eachRelay((*relay).kill)
		send(t, a, "response")
		a.Close()
		time.AfterFunc(2*closeTimeout, func() { f.eachRelay((*relay).restore) })
		check(t, a.mux.endpoint.Flush(t.Context()))
		a.mux.endpoint.Close()
		check(t, readAll(t, b, "response"))
	})
}
