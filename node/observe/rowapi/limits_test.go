//go:build linux

package rowapi_test

import (
	"context"
	"log/slog"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"

	"trivet/internal/auth/pki"
	"trivet/node/observe/rowapi"
	"trivet/node/observe/store"
	rowv1 "trivet/proto/trivet/row/v1"
	"trivet/proto/trivet/row/v1/rowsvc"
	"trivet/test/kit/errtest"
	"trivet/test/kit/wait"
)

// One identity fills the node with watches, and runs four times as many scans as it has room for.
func TestHeavyUseByOneIdentity(t *testing.T) {
	f, m := newObserved(t)
	clients := make([]rowsvc.RowsClient, 16)
	for i := range clients {
		clients[i] = f.dial(t, pki.RoleClient)
	}
	ctx, endWatches := context.WithCancel(t.Context())
	defer endWatches()
	watch := func(ctx context.Context, i int) (rowsvc.Rows_WatchClient, error) {
		stream, err := clients[i%len(clients)].Watch(ctx, &rowv1.WatchRequest{Module: "m"})
		_, err = first(stream, err)
		return stream, err
	}
	var watches []rowsvc.Rows_WatchClient
	for i := range rowapi.MaxWatches {
		stream, err := watch(ctx, i)
		if err != nil {
			t.Fatalf("watch %d: %v", i, err)
		}
		watches = append(watches, stream)
	}
	addSamples(m)

	var readers errgroup.Group
	for _, stream := range watches {
		readers.Go(func() error { return receiveRows(stream, len(visibleSamples)) })
	}
	for i := range 4 * rowapi.MaxScans {
		readers.Go(func() error {
			stream, err := clients[i%len(clients)].Scan(t.Context(), &rowv1.ScanRequest{Module: "m"})
			if err != nil {
				return err
			}
			return receiveRows(stream, len(visibleSamples))
		})
	}
	if err := readers.Wait(); err != nil {
		t.Error(err)
	}

	if _, err := watch(ctx, 0); !errtest.Is(err, "RESOURCE_EXHAUSTED: limit of 128 watches") {
		t.Errorf("a watch beyond the limit: %v", err)
	}
	endWatches()
	wait.For(t, time.Minute, "ended watches make room", func() error {
		_, err := watch(t.Context(), 0)
		return err
	})
}

// receiveRows reads a watch or a scan until it has delivered n rows.
func receiveRows[R interface{ GetBlock() *rowv1.Block }](stream interface{ Recv() (R, error) }, n int) error {
	for n > 0 {
		resp, err := stream.Recv()
		if err != nil {
			return err
		}
		n -= int(resp.GetBlock().GetCount())
	}
	return nil
}

func TestStalledWatchSlowsOnlyItself(t *testing.T) {
	f := newFixture(t)
	m := f.Start("m", "data:bytes")
	req := &rowv1.WatchRequest{Module: "m"}
	stalled, prompt := f.watch(t, req), f.watch(t, req)
	stalled()
	prompt()
	// This exceeds the largest window of gRPC and the node's buffer together.
	const total = 64
	for range total {
		m.Add(1, make([]byte, 1<<20))
		for delivered := false; !delivered; {
			resp := prompt()
			if resp.GetMissed() > 0 {
				t.Fatal("the watch that keeps up has missed rows")
			}
			delivered = resp.GetBlock().GetCount() > 0
		}
	}
	var rows, missed uint64
	for rows+missed < total {
		resp := stalled()
		rows, missed = rows+uint64(resp.GetBlock().GetCount()), missed+resp.GetMissed()
	}
	if missed == 0 || rows+missed != total {
		t.Errorf("the stalled watch got %d rows and missed %d of %d", rows, missed, total)
	}
}

// A scanStream passes the responses of a scan to a function.
type scanStream struct {
	grpc.ServerStream
	ctx  context.Context
	send func(*rowv1.ScanResponse) error
}

func (s scanStream) Context() context.Context { return s.ctx }

func (s scanStream) Send(resp *rowv1.ScanResponse) error { return s.send(resp) }

func TestScanWaitsForStalledClients(t *testing.T) {
	f := newFixture(t)
	f.Start("m", "")
	f.Store.RecordGap("m", store.Gap{From: time.Now(), To: time.Now()}) // makes every scan send
	synctest.Test(t, func(t *testing.T) {
		service := rowapi.New(rowapi.Config{Store: f.Store, Runs: &f.Runs, Logger: slog.New(slog.DiscardHandler)})
		scan := func(send func(context.Context, *rowv1.ScanResponse) error) error {
			ctx, cancel := context.WithCancel(peer.NewContext(t.Context(), new(peer.Peer)))
			defer cancel() // as gRPC does when a handler returns
			return service.Scan(&rowv1.ScanRequest{Module: "m"}, scanStream{
				ctx: ctx, send: func(resp *rowv1.ScanResponse) error { return send(ctx, resp) },
			})
		}
		var stalled sync.WaitGroup
		defer stalled.Wait()
		for range rowapi.MaxScans {
			stalled.Go(func() {
				err := scan(func(ctx context.Context, _ *rowv1.ScanResponse) error {
					<-ctx.Done()
					return ctx.Err()
				})
				if !errtest.Is(err, "DEADLINE_EXCEEDED: timed out") {
					t.Errorf("a stalled scan: %v", err)
				}
			})
		}
		time.Sleep(time.Minute)
		var empty, withGaps int
		err := scan(func(_ context.Context, resp *rowv1.ScanResponse) error {
			if len(resp.GetGaps()) == 0 {
				empty++
			} else {
				withGaps++
			}
			return nil
		})
		if err != nil || empty == 0 || withGaps == 0 {
			t.Errorf("Scan() = %v after %d empty responses and %d with gaps, want both kinds", err, empty, withGaps)
		}
	})
}
