//go:build linux

package netns

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"syscall"
)

// dialAttempts limits retries after a self-connect or a source address collision.
const dialAttempts = 3

// errAgain aborts an attempt that creates a second socket after leaving the
// namespace.
var errAgain = fmt.Errorf("no free source port: %w", syscall.EADDRNOTAVAIL)

// Control is like net.Dialer.Control and may bind the socket. It runs in the
// process's own namespace; only c belongs to the target.
type Control func(network, address string, c syscall.RawConn) error

// Dial connects from h to a literal IP address and port over TCP or UDP. control
// may be nil. It holds an OS thread only while creating the socket.
func Dial(ctx context.Context, h *Handle, network, address string, control Control) (net.Conn, error) {
	fail := func(err error) (net.Conn, error) {
		return nil, fmt.Errorf("dial in network namespace %v: %w", h, err)
	}
	addr, err := parseLiteral(network, address)
	if err != nil {
		return fail(err)
	}
	network = network[:len("tcp")] + "6"
	if addr.Addr().Is4() {
		network = network[:len("tcp")] + "4"
	}
	for range dialAttempts {
		var conn net.Conn
		err = onThread(func() (err error) {
			conn, err = h.dial(ctx, network, addr.String(), control)
			return err
		})
		if err == nil {
			return conn, nil
		}
		if !errors.Is(err, errAgain) {
			break
		}
	}
	return fail(err)
}

// dial makes one attempt. The calling thread must be locked. It leaves the
// namespace and is unlocked as soon as the socket exists.
func (h *Handle) dial(ctx context.Context, network, address string, control Control) (net.Conn, error) {
	leave, err := h.enter()
	if err != nil {
		return nil, err
	}
	left := false
	d := net.Dialer{ControlContext: func(_ context.Context, network, address string, c syscall.RawConn) error {
		if left {
			// net.Dialer retried, and the new socket is in the wrong namespace.
			return errAgain
		}
		left = true
		if err := leave(); err != nil {
			return err
		}
		if err := prepareSocket(network, c); err != nil {
			return err
		}
		if control != nil {
			return control(network, address, c)
		}
		return nil
	}}
	d.SetMultipathTCP(false)
	conn, err := d.DialContext(ctx, network, address)
	if left {
		return conn, err
	}
	// The dial failed before creating a socket.
	if leaveErr := leave(); leaveErr != nil {
		if conn != nil {
			conn.Close()
		}
		return nil, errors.Join(err, leaveErr)
	}
	return conn, err
}

// prepareSocket sets the options of a new TCP or UDP socket.
func prepareSocket(network string, c syscall.RawConn) error {
	var err error
	_ = c.Control(func(fd uintptr) { // fails only for a closed socket
		if strings.HasPrefix(network, "tcp") {
			LimitSocket(int(fd))
		} else {
			err = VerifyOnArrival(int(fd))
		}
	})
	return err
}
