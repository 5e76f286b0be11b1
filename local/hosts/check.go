package hosts

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"net"
	"net/netip"
	"strconv"
	"strings"
	"sync"
	"time"

	"trivet/client"
	"trivet/internal/retry"
	"trivet/local/conngroup"
	"trivet/local/hostsfile"
)

// checkInterval is the time between lookups while a resolver still has the old hosts file.
const checkInterval = 200 * time.Millisecond

// Check tries the mode on this machine without a cluster. It publishes a made-up Service, resolves
// it with the system's resolver, and connects to its port 80 and to one that a local server has too.
// ctx must have a deadline. The name stays until helper is closed.
func Check(ctx context.Context, helper Helper) error {
	var wg sync.WaitGroup
	defer wg.Wait()
	service, err := startGreeter(&wg, "127.0.0.1:0", "the Service")
	if err != nil {
		return err
	}
	defer service.Close()
	ports := []uint16{80}
	if helper.CheckSharing() == nil {
		local, err := startGreeter(&wg, ":0", "a local server")
		if err != nil {
			return err
		}
		defer local.Close()
		ports = append(ports, uint16(local.Addr().(*net.TCPAddr).Port))
	}
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	conns := conngroup.New(fail)
	defer conns.Close()
	h := client.Host{Namespace: "trivet-doctor", Service: "check-" + strings.ToLower(rand.Text()[:8]), TCP: ports}
	p, err := Start(ctx, Config{
		Helper: helper, Policy: hostsfile.Policy{Namespace: h.Namespace}, Router: fixedRouter{service.Addr()}, Conns: conns, Warn: fail,
		Watch: func(ctx context.Context, update func(client.Hosts)) error {
			update(client.Hosts{Domain: "cluster.local", List: []client.Host{h}})
			<-ctx.Done()
			return nil
		},
	})
	if err != nil {
		return err
	}
	defer p.Close()
	for _, name := range p.first[0].names {
		for _, port := range ports {
			if err := awaitGreeting(ctx, net.JoinHostPort(name, strconv.Itoa(int(port))), "the Service"); err != nil {
				return err
			}
		}
	}
	if len(ports) > 1 {
		return awaitGreeting(ctx, fmt.Sprint("127.0.0.1:", ports[1]), "a local server")
	}
	return nil
}

func startGreeter(wg *sync.WaitGroup, address, greeting string) (net.Listener, error) {
	ln, err := net.Listen("tcp", address)
	if err != nil {
		return nil, err
	}
	wg.Go(func() {
		for {
			conn, err := ln.Accept()
			if err != nil {
				return
			}
			_, _ = io.WriteString(conn, greeting)
			_ = conn.Close()
		}
	})
	return ln, nil
}

// awaitGreeting returns the first failure if address has not sent want by the end of ctx.
func awaitGreeting(ctx context.Context, address, want string) (firstErr error) {
	for ctx.Err() == nil {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
		if err == nil {
			stop := context.AfterFunc(ctx, func() { _ = conn.Close() })
			got, _ := io.ReadAll(io.LimitReader(conn, int64(len(want))+1))
			_, _ = stop(), conn.Close()
			if string(got) == want {
				return nil
			}
			return fmt.Errorf("%s did not lead to %s, but answered %q", address, want, got)
		}
		if firstErr == nil {
			firstErr = err
		}
		_ = retry.Sleep(ctx, checkInterval)
	}
	return cmp.Or(firstErr, context.Cause(ctx))
}

// A fixedRouter leads everything to one address.
type fixedRouter struct{ to net.Addr }

func (fixedRouter) LookupHost(context.Context, string) ([]netip.Addr, error) {
	return []netip.Addr{netip.IPv4Unspecified()}, nil
}

func (r fixedRouter) Dial(ctx context.Context, network string, _ netip.AddrPort) (net.Conn, error) {
	return new(net.Dialer).DialContext(ctx, network, r.to.String())
}
