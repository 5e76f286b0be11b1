package client

import (
	"context"
	"net"
	"net/netip"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/retry"
)

// probeTimeout bounds one probe of a local port.
const probeTimeout = 500 * time.Millisecond

// CheckListener returns an error unless a process is listening at the local address
// of spec. It opens and closes a connection, which the process may log.
func CheckListener(ctx context.Context, spec InterceptSpec) error {
	target := spec.target()
	if isListening(ctx, target) {
		return nil
	}
	e := errs.New(codes.FailedPrecondition, ReasonNoListener, "nothing is listening on %s", target)
	v6 := netip.AddrPortFrom(netip.IPv6Loopback(), target.Port())
	if target.Addr() == netip.AddrFrom4([4]byte{127, 0, 0, 1}) && isListening(ctx, v6) {
		return e.WithHint("a process is listening only on %s; make it listen on 127.0.0.1 as well", v6)
	}
	return e.WithHint("%s", noListenerHint(target))
}

// AwaitListener waits until a process is listening at the local address of spec. It
// fails with [ReasonNoListener] if ctx is done first.
func AwaitListener(ctx context.Context, spec InterceptSpec) error {
	target := spec.target()
	for !isListening(ctx, target) {
		if retry.Sleep(ctx, startPollInterval) != nil {
			return errs.New(codes.FailedPrecondition, ReasonNoListener, "nothing is listening on %s yet", target).
				WithHint("check that the command listens on port %d", target.Port())
		}
	}
	return nil
}

func isListening(ctx context.Context, target netip.AddrPort) bool {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	conn, err := (&net.Dialer{}).DialContext(ctx, "tcp", target.String())
	if err != nil {
		return false
	}
	_ = conn.Close()
	return true
}
