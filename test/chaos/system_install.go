//go:build linux

package chaos

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"strings"

	"golang.org/x/net/proxy"

	"trivet/dev/launch"
	"trivet/internal/auth/provision"
	"trivet/internal/sys/netns"
	"trivet/test/kit/netsim"
	"trivet/test/kit/pgtest"
)

// Ports of every pod. Permanent users intercept the second to fourth.
const (
	plainPort = 8000 + iota
	relayPort
	directPort
	filterPort
	guestPort
	secondGuestPort
)

const (
	namespace = "default"
	// localPort is the port of a permanent user's process or listener on a laptop.
	localPort = 9000
)

// install starts all processes and the load, and waits until every check passes.
func (r *run) install(ctx context.Context) error {
	r.hasBPF = true // see Suite.supported
	return sequence(ctx, r.installPostgres, r.installOperator, r.installNodes,
		r.installIntercepts, r.installOutbound, r.installModules, r.writeKey, r.awaitRepaired)
}

// setCut drops or restores all packets between host and the other hosts.
func (r *run) setCut(host *netsim.Host, cut bool) (err error) {
	for _, other := range r.hosts {
		if other != host {
			err = errors.Join(err, r.net.SetBoth(host.Name, other.Name, netsim.Rule{Cut: cut}))
		}
	}
	return err
}

// newProcess returns a trivet command on host that is not started.
func (r *run) newProcess(name string, host *netsim.Host, args ...string) *launch.Process {
	p := r.cluster.NewProcess(name, args...)
	p.NetNS = host.NS
	r.adopt(p)
	return p
}

// startEcho serves a port of host until ctx is done.
func (r *run) startEcho(ctx context.Context, host *netsim.Host, port int, name string) (err error) {
	var ln net.Listener
	if r.rootless { // the host is this machine
		ln, err = net.Listen("tcp4", fmt.Sprint("127.0.0.1:", port))
	} else {
		ln, err = netns.Listen(ctx, host.NS, "tcp4", fmt.Sprint("0.0.0.0:", port))
	}
	if err == nil {
		r.wg.Go(func() { serveEcho(ctx, ln, name) })
	}
	return err
}

// installPostgres starts PostgreSQL and gives it an address on the simulated network.
func (r *run) installPostgres(ctx context.Context) (err error) {
	r.postgres, err = pgtest.New(ctx)
	if err != nil {
		return err
	}
	r.onClose(r.postgres.Close)
	host, err := r.addHost("postgres")
	if err != nil {
		return err
	}
	ln, err := launch.Listen(host.NS, host.Addr.String())
	if err != nil {
		return err
	}
	context.AfterFunc(ctx, func() { ln.Close() })
	r.wg.Go(func() {
		for {
			conn, err := ln.Accept()
			if err != nil {
				return
			}
			r.wg.Go(func() { r.forwardToPostgres(ctx, conn) })
		}
	})
	forwarded := strings.Replace(r.postgres.URL, r.postgres.Addr, ln.Addr().String(), 1)
	return os.WriteFile(r.cluster.Path("postgres.url"), []byte(forwarded), 0o600)
}

func (r *run) forwardToPostgres(ctx context.Context, conn net.Conn) {
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	server, err := launch.Dial(ctx, nil, r.postgres.Addr)
	if err != nil {
		return
	}
	r.wg.Go(func() {
		defer server.Close()
		_, _ = io.Copy(server, conn)
	})
	_, _ = io.Copy(conn, server)
}

func (r *run) installOperator(ctx context.Context) error {
	host, err := r.addHost("office")
	if err != nil {
		return err
	}
	r.operator, err = r.addIdentity(provision.OperatorDir, "olga", host)
	if err != nil {
		return err
	}
	const client = "spiffe://*/client/"
	users := []string{"spiffe://*/operator/*"}
	for _, name := range []string{"relayed", "direct", "filtered", "forward", "proxy", "guest-*", "thief-*"} {
		users = append(users, client+name)
	}
	return sequence(ctx, r.awaitServers,
		r.command("admin", "policy", "set", "users", "--identities", strings.Join(users, ","), "--allow", "steal,connect,env,files"))
}

// installIntercepts starts the permanent intercepts and the inbound traffic.
func (r *run) installIntercepts(ctx context.Context) error {
	for _, spec := range []struct {
		name, flag string
		port       int
	}{
		{"relayed", "--via=relay", relayPort},
		{"direct", "--via=direct", directPort},
		{"filtered", "--header=" + filterHeader + "=filtered", filterPort},
	} {
		u, err := r.addLaptop(spec.name)
		if err != nil {
			return err
		}
		if err := r.startIntercept(ctx, u, localPort, spec.port, spec.flag); err != nil {
			return err
		}
		for _, n := range r.nodes {
			r.startTraffic(r.newInterceptRoute(u, n))
		}
	}
	for _, n := range r.nodes {
		pod := n.web.Name
		r.startTraffic(&route{name: "unmatched requests to " + pod, dial: r.dialHost(n.web, filterPort), backend: pod, node: n})
		r.startTraffic(&route{
			name: "unintercepted port of " + pod, dial: r.dialHost(n.web, plainPort), backend: pod, source: r.callers.Addr.String(),
		})
	}
	return nil
}

func (r *run) newInterceptRoute(u *user, n *node) *route {
	return &route{
		name: "intercept " + u.name + " of " + n.web.Name, dial: r.dialHost(n.web, u.port),
		backend: u.name, fallback: n.web.Name, node: n, user: u,
	}
}

func (r *run) dialHost(host *netsim.Host, port int) func(context.Context) (net.Conn, error) {
	return func(ctx context.Context) (net.Conn, error) {
		return launch.Dial(ctx, r.callers.NS, cmp.Or(r.proxyAddress, fmt.Sprint(host.Addr, ":", port)))
	}
}

// installOutbound starts a port forward through the first node and a SOCKS proxy through
// the second.
func (r *run) installOutbound(context.Context) error {
	forward, err := r.addLaptop("forward")
	if err != nil {
		return err
	}
	rt, err := r.startPortForward(forward, r.nodes[0], localPort, "--via=relay")
	if err != nil {
		return err
	}
	r.startTraffic(rt)

	u, err := r.addLaptop("proxy")
	if err != nil {
		return err
	}
	socks, err := proxy.SOCKS5("tcp", fmt.Sprint("127.0.0.1:", localPort), nil, hostDialer{u.host})
	if err != nil {
		return err
	}
	n := r.nodes[1]
	r.startTraffic(&route{
		name: "proxy through " + n.job.Name, backend: n.web.Name, source: n.job.Addr.String(), node: n, user: u, outbound: true,
		dial: func(ctx context.Context) (net.Conn, error) {
			return socks.(proxy.ContextDialer).DialContext(ctx, "tcp", fmt.Sprint(n.web.Addr, ":", plainPort))
		},
	})
	return r.startCommand(u, "connect", n.job.Name, "-p", fmt.Sprint(localPort), "--also-proxy", n.web.Addr.String())
}

// hostDialer is a proxy.Dialer for the loopback addresses of a host.
type hostDialer struct{ host *netsim.Host }

func (d hostDialer) Dial(_, address string) (net.Conn, error) {
	return launch.Dial(context.Background(), d.host.NS, address)
}
