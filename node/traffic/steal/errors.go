//go:build linux

package steal

import (
	"errors"
	"fmt"
)

var (
	// ErrHostNetwork reports an attachment to the host's network namespace without
	// Options.AllowHost.
	ErrHostNetwork = errors.New("host network namespace not allowed")
	// ErrNotStolen reports that Accept has reset a connection that was made to the listener's own
	// port. The listener remains usable.
	ErrNotStolen = errors.New("connection was not stolen")
	// ErrTooManyKeys is returned by Arm when MaxKeys keys are armed.
	ErrTooManyKeys = fmt.Errorf("more than %d keys", MaxKeys)
	// ErrNoIPv6 is returned by Arm for an IPv6 key if the listener is IPv4-only.
	ErrNoIPv6 = errors.New("listener does not support IPv6")
	// ErrOnlyTCP is returned by Arm for a UDP key if the backend supports only TCP.
	ErrOnlyTCP = errors.New("intercepting UDP requires the sk_lookup backend")
	// ErrConnected is returned by Arm for a UDP port that has only connected sockets.
	ErrConnected = errors.New("the application's UDP socket is connected to a peer, " +
		"so its datagrams cannot be intercepted")
)

// An UnsupportedError reports that a backend needs a missing kernel feature or
// privilege. It matches errors.UnsupportedError.
type UnsupportedError struct {
	// Feature names the missing feature.
	Feature string
	// Err is the underlying error.
	Err error
}

func (e *UnsupportedError) Error() string {
	return fmt.Sprintf("%s not supported: %v", e.Feature, e.Err)
}

// Unwrap returns the cause.
func (e *UnsupportedError) Unwrap() error { return e.Err }

// Is reports whether target is errors.UnsupportedError.
func (e *UnsupportedError) Is(target error) bool { return target == errors.ErrUnsupported }
