package run

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"sync"

	"google.golang.org/grpc/codes"

	"trivet/client"
	"trivet/internal/errs"
	"trivet/internal/output/render"
	"trivet/local/network"
)

const localhost = "localhost"

// A listener is a local socket and the pod port that it forwards to.
type listener struct {
	net.Listener
	remote string
}

// parseMapping parses [LOCAL:]PORT. A local port of 0 selects any free port.
func parseMapping(arg string) (local uint16, remote string, err error) {
	localText, remote, hasLocal := strings.Cut(arg, ":")
	if !hasLocal {
		localText, remote = "", arg
	}
	valid := !strings.ContainsAny(remote, ":/")
	if numeric := strings.Trim(remote, "0123456789") == ""; numeric {
		n, err := strconv.ParseUint(remote, 10, 16)
		valid = err == nil && n != 0
		if !hasLocal {
			localText = remote
		}
	}
	n, err := strconv.ParseUint(cmp.Or(localText, "0"), 10, 16)
	if err != nil || !valid {
		return 0, "", render.Usagef("invalid port %q", arg).WithHint("use [LOCAL:]PORT, such as 5432, 8080:80, 8080:http or :80")
	}
	return uint16(n), remote, nil
}

// parseAddresses parses the values of --address.
func parseAddresses(addresses []string) ([]netip.Addr, error) {
	var ips []netip.Addr
	for _, address := range addresses {
		if address == localhost {
			ips = append(ips, loopbackAddrs()...)
			continue
		}
		ip, err := netip.ParseAddr(address)
		if err != nil {
			return nil, render.Usagef("invalid --address %q: must be an IP address or localhost", address)
		}
		ips = append(ips, ip.Unmap())
	}
	if len(ips) == 0 {
		return nil, render.Usagef("--address must not be empty")
	}
	return ips, nil
}

// loopbackAddrs returns 127.0.0.1, and ::1 if IPv6 is enabled.
func loopbackAddrs() []netip.Addr {
	ips := []netip.Addr{netip.AddrFrom4([4]byte{127, 0, 0, 1})}
	if ln, err := net.Listen("tcp6", "[::1]:0"); err == nil {
		_ = ln.Close()
		ips = append(ips, netip.IPv6Loopback())
	}
	return ips
}

// listenAll listens for each mapping on every address. The caller must close the
// listeners, even after an error.
func listenAll(addresses, mappings []string) ([]listener, error) {
	ips, err := parseAddresses(addresses)
	if err != nil {
		return nil, err
	}
	var listeners []listener
	for _, mapping := range mappings {
		port, remote, err := parseMapping(mapping)
		if err != nil {
			return listeners, err
		}
		for _, ip := range ips {
			family := "tcp6"
			if ip.Is4() {
				family = "tcp4" // "tcp" would make 0.0.0.0 accept IPv6 too
			}
			ln, err := net.Listen(family, netip.AddrPortFrom(ip, port).String())
			if err != nil {
				return listeners, errs.Errorf(codes.FailedPrecondition, "%w", err).
					WithHint("choose another local port, or use :%s to pick a free one", remote)
			}
			listeners = append(listeners, listener{ln, remote})
			port = ln.Addr().(*net.TCPAddr).AddrPort().Port() // a free port is the same on every address
		}
	}
	return listeners, nil
}

func closeAll(listeners []listener) {
	for _, ln := range listeners {
		_ = ln.Close()
	}
}

// forward serves the listeners until ctx is done or access is revoked.
func (c *connector) forward(ctx context.Context, conns *network.Group, listeners []listener) error {
	ports := render.Map(listeners, func(ln listener) string { return ln.remote })
	slices.Sort(ports)
	startCtx, cancel := c.app.Timeout(ctx)
	defer cancel()
	pod, err := c.pool.OpenPod(startCtx, client.PodOptions{
		Namespace: c.namespace, Workload: c.workload, Route: c.route, Ports: slices.Compact(ports),
		OnStatus: func(s client.PortStatus) { c.printStatus(s, listeners) },
	})
	if err != nil {
		return err
	}
	c.pod.Store(pod)
	defer pod.Close()
	defer conns.Close()
	var wg sync.WaitGroup
	defer wg.Wait()
	defer closeAll(listeners)
	for _, ln := range listeners {
		wg.Go(func() {
			conns.Serve(ln, func(ctx context.Context, conn net.Conn) {
				if err := pod.ProxyPort(ctx, conn, ln.remote); err != nil && ctx.Err() == nil && pod.Err() == nil {
					c.warn(network.Explain(err, "a connection to port %s failed", ln.remote))
				}
			})
		})
	}
	return c.followPods(ctx, nil)
}

func (c *connector) printStatus(s client.PortStatus, listeners []listener) {
	e := event{Event: "forwarding", Port: s.Port, Pod: s.Pod, Node: s.Node}
	if s.Err != nil {
		cause := network.Explain(s.Err, "Waiting for port %s", s.Port)
		e.Event, e.Reason, e.Message = "waiting", cause.Reason, cause.Message
		c.print(e)
		return
	}
	for _, ln := range listeners {
		if ln.remote == s.Port {
			e.Address = ln.Addr().String()
			e.Message = fmt.Sprintf("Forwarding from %s -> %s (pod %s on %s)", ln.Addr(), s.Port, s.Pod, s.Node)
			c.print(e)
		}
	}
}
