package client

import (
	"context"
	"maps"
	"time"

	"trivet/tunnel"
)

const (
	// Only a caller's close proves that it has read all data. Drain stops waiting for
	// that after quietTime without progress, or after bulkQuietTime if the connection has
	// carried bulkBytes, which may be more than the caller's socket holds.
	quietTime, bulkQuietTime = 200 * time.Millisecond, 3 * time.Second
	bulkBytes                = 64 << 10
	drainPollInterval        = 10 * time.Millisecond
)

// Drain waits until the open TCP connections have ended or fallen quiet, or ctx is done.
// Call it after the local process has exited, because Close resets the connections along
// with the responses that are still on their way.
func (s *Session) Drain(ctx context.Context) {
	f := s.forwarder
	newest, sent, movedAt := f.opened.Load(), uint64(0), time.Now()
	for {
		total, idleTimeout := f.measureDrain(newest)
		if total != sent {
			sent, movedAt = total, time.Now()
		}
		if time.Since(movedAt) >= idleTimeout || !sleep(ctx, drainPollInterval, nil) {
			return
		}
	}
}

// measureDrain returns the bytes that the open TCP connections have sent, and how long to wait for more. It leaves
// out connections with an ID above newest, because those that were opened after Drain began must not prolong the wait.
func (f *forwarder) measureDrain(newest uint64) (sent uint64, idleTimeout time.Duration) {
	f.mu.Lock()
	conns := maps.Clone(f.conns)
	f.mu.Unlock()
	for id, c := range conns {
		out := c.stream.Stats().Out
		if id > newest || c.id.Protocol() != tunnel.TCP {
			continue
		}
		sent += out
		idleTimeout = max(idleTimeout, quietTime)
		if out >= bulkBytes {
			idleTimeout = bulkQuietTime
		}
	}
	return sent, idleTimeout
}
