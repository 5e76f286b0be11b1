package client

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"strconv"
	"time"

	"trivet/internal/sockerr"
)

// errTooManyConns rejects connections beyond SessionOptions.MaxConns.
var errTooManyConns = errors.New("too many open connections")

// dialLocal dials the destination of job. The caller has checked that the intercept
// targets it.
func (f *forwarder) dialLocal(ctx context.Context, it *Intercept, job dialJob) (net.Conn, error) {
	if f.open.Load() >= int64(f.s.opts.MaxConns) {
		return nil, errTooManyConns
	}
	ctx, cancel := context.WithTimeout(ctx, job.timeout)
	defer cancel()
	dial := func() (net.Conn, error) {
		return (&net.Dialer{}).DialContext(ctx, job.id.Protocol().String(), job.id.Destination().String())
	}
	starting := it.starting() // checked first: the process may come up just after refusing this dial
	conn, err := dial()
	if err == nil || !errors.Is(err, sockerr.ConnRefused) || !starting {
		return conn, err
	}
	// Only one waiter polls the port.
	select {
	case <-it.up:
		return dial()
	case <-ctx.Done():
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
		case <-ctx.Done():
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
	case errors.Is(err, errTooManyConns):
		return err.Error(), ""
	}
	return "connect to " + target.String() + ": " + err.Error(), ""
}

func noListenerHint(target netip.AddrPort) string {
	return "start your local process on port " + strconv.Itoa(int(target.Port()))
}
