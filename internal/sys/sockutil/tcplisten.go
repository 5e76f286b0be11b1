// Package sockutil supplements package net: portable socket errors, system calls that bypass
// the scheduler, the table of listeners, and TCP listeners for peers that are not trusted.
//
// Linux completes a handshake from source port 0, but accept(2) then fails with ECONNABORTED, which
// Go retries without returning. Such connections would stall an accept loop past its deadline, and
// leave their data in this process's cgroup, with no descriptor to reset them.
package sockutil

import (
	"context"
	"net"
)

// Listen is like [net.Listen] for TCP, but refuses source port 0 where the system allows it.
func Listen(address string) (net.Listener, error) {
	var config net.ListenConfig
	config.SetMultipathTCP(false) // such a socket takes no filter
	ln, err := config.Listen(context.Background(), "tcp", address)
	if err != nil {
		return nil, err
	}
	_ = refusePortZero(ln.(*net.TCPListener)) // recent kernels require CAP_NET_ADMIN, which servers lack
	return ln, nil
}

// Guard makes a new listener refuse source port 0, and closes it if that fails. It takes the
// results of the call that opened it, and passes an error on.
func Guard(ln *net.TCPListener, err error) (*net.TCPListener, error) {
	if err != nil {
		return nil, err
	}
	if err := refusePortZero(ln); err != nil {
		ln.Close()
		return nil, err
	}
	return ln, nil
}

// Unguard removes the socket filter that an accepted connection inherits from its listener.
func Unguard(conn net.Conn) {
	if tcp, ok := conn.(*net.TCPConn); ok {
		detachFilter(tcp)
	}
}
