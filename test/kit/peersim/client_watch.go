package peersim

import (
	"context"
	"sync"
	"time"

	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
)

// A clientWatch is a stream that a client reopens with backoff.
type clientWatch struct {
	// rpc returns the name of the method, which changes if run falls back to an older one.
	rpc       func() string
	maxDelay  time.Duration
	retryable func(error) bool
	// run opens the stream and receives from it until it ends.
	run func(resetBackoff func()) error
}

func fixedRPC(name string) func() string { return func() string { return name } }

// startWatch keeps w open until ctx is done, or until it fails with an error that is not retryable.
func (c *baseClient) startWatch(ctx context.Context, wg *sync.WaitGroup, s *manager.SessionInfo, w clientWatch) {
	wg.Go(func() {
		wait := c.timing.Backoff
		for {
			err := w.run(func() { wait = c.timing.Backoff })
			if ctx.Err() != nil {
				return
			}
			c.add(Event{Kind: Broken, Session: s.GetSessionId(), Subject: w.rpc(), Err: err})
			if !w.retryable(err) {
				c.add(Event{Kind: WatchStopped, Session: s.GetSessionId(), Subject: w.rpc()})
				return
			}
			if !sleep(ctx, wait) {
				return
			}
			wait = min(2*wait, w.maxDelay)
		}
	})
}

// receiveClusterInfo checks and records each message of WatchClusterInfo until the stream ends.
func (c *baseClient) receiveClusterInfo(
	ctx context.Context, m managersvc.ManagerClient, s *manager.SessionInfo, resetBackoff func(),
) error {
	stream, err := m.WatchClusterInfo(ctx, s)
	return receive(stream, err, func(info *manager.ClusterInfo) error {
		if err := checkClusterInfo(info); err != nil {
			return err
		}
		resetBackoff()
		c.add(Event{Kind: Network, Session: s.GetSessionId()})
		return nil
	})
}
