//go:build linux

package launch

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"strconv"
	"sync"
	"sync/atomic"

	"trivet/internal/sys/netns"
)

// Dial opens a TCP connection from ns, or from the caller's namespace if ns is nil.
func Dial(ctx context.Context, ns *netns.Handle, addr string) (net.Conn, error) {
	if ns == nil {
		return new(net.Dialer).DialContext(ctx, "tcp", addr)
	}
	return netns.Dial(ctx, ns, "tcp", addr, nil)
}

// Listen listens on an unused TCP port of the IPv4 address ip in ns, or in the
// caller's namespace if ns is nil.
func Listen(ns *netns.Handle, ip string) (net.Listener, error) {
	return listenPort(ns, ip, 0)
}

func listenPort(ns *netns.Handle, ip string, port int) (net.Listener, error) {
	addr := net.JoinHostPort(ip, strconv.Itoa(port))
	if ns == nil {
		return net.Listen("tcp4", addr)
	}
	return netns.Listen(context.Background(), ns, "tcp4", addr)
}

// FreeAddrs chooses from below Linux's ephemeral range, so that the kernel does not
// give a port to another socket before its server starts or while it is down.
const (
	firstFreePort, freePortCount = 12000, 18000
	freePortAttempts             = 100
)

var (
	freePortOrder  = sync.OnceValue(func() []int { return rand.Perm(freePortCount) })
	freePortsTried atomic.Uint32
)

// FreeAddrs returns n loopback TCP addresses that are currently unused and that no
// recent call has returned. The ports are not reserved.
func FreeAddrs(n int) ([]string, error) {
	addrs := make([]string, n)
	for i := range addrs {
		var err error
		addrs[i], err = findFreeAddr(nil, loopback)
		if err != nil {
			return nil, fmt.Errorf("find a free port: %w", err)
		}
	}
	return addrs, nil
}

func findFreeAddr(ns *netns.Handle, ip string) (_ string, err error) {
	for range freePortAttempts {
		var ln net.Listener
		if ln, err = listenPort(ns, ip, firstFreePort+freePortOrder()[freePortsTried.Add(1)%freePortCount]); err == nil {
			return ln.Addr().String(), ln.Close()
		}
	}
	return "", err
}
