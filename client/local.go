package client

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"strconv"
	"time"

	"trivet/internal/sockerr"
	"trivet/tunnel"
)

// dialLocal dials the destination of id, which the intercept must target. It waits up to
// startTimeout for a process that is starting.
func (f *forwarder) dialLocal(ctx context.Context, it *Intercept, id tunnel.ConnID, startTimeout time.Duration) (net.Conn, error) {
	// A burst queues here, where it has no timeout, and not in the listen backlog.
	select {
	case it.dials <- struct{}{}:
		defer func() { <-it.dials }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	dial := func() (net.Conn, error) {
		d := net.Dialer{Timeout: maxDialTime, KeepAlive: -1}
		return d.DialContext(ctx, id.Protocol().String(), id.Destination().String())
	}
	starting := it.starting() // checked first: the process may come up just after refusing this dial
	conn, err := dial()
	if err == nil || !errors.Is(err, sockerr.ConnRefused) || !starting {
		return conn, err
	}
	wait, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	// Only one waiter polls the port.
	select {
	case <-it.up:
		return dial()
	case <-wait.Done():
		return nil, err
	case it.prober <- struct{}{}:
		defer func() { <-it.prober }()
	}
	tick := time.NewTicker(startPollInterval)
	defer tick.Stop()
	for {
		if conn, err := dial(); err == nil || !errors.Is(err, sockerr.ConnRefused) {
			return conn, err
		}
		select {
		case <-tick.C:
		case <-wait.Done():
			return nil, err
		}
	}
}

// starting reports whether the local process is still within its StartGrace.
func (it *Intercept) starting() bool {
	select {
	case <-it.up:
		return false
	default:
	}
	it.s.mu.Lock()
	defer it.s.mu.Unlock()
	if it.spec.StartGrace <= 0 || it.ended {
		return false
	}
	return it.activeSince.IsZero() || time.Since(it.activeSince) < it.spec.StartGrace
}

// markUp records that the local process has accepted a connection.
func (it *Intercept) markUp() { it.upOnce.Do(func() { close(it.up) }) }

// describeDialError returns a message and a hint for a failed local dial.
func describeDialError(target netip.AddrPort, err error) (message, hint string) {
	switch {
	case errors.Is(err, sockerr.ConnRefused):
		return "nothing is listening on " + target.String(), noListenerHint(target)
	case errors.Is(err, context.DeadlineExceeded):
		return target.String() + " did not accept the connection in time", ""
	}
	return "connect to " + target.String() + ": " + err.Error(), ""
}

func noListenerHint(target netip.AddrPort) string {
	return "start your local process on port " + strconv.Itoa(int(target.Port()))
}
