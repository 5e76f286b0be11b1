//go:build linux

package chaos

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"

	"trivet/dev/launch"
	"trivet/internal/auth/pki"
	"trivet/internal/auth/provision"
	"trivet/internal/sys/netns"
)

// agentTTL is longer than any run.
const agentTTL = 24 * time.Hour

// dialer connects to the servers from the clients' network namespace.
type dialer struct {
	servers  []*server
	from     *netns.Handle
	ca       *pki.CA
	operator *pki.Source

	mu    sync.Mutex
	conns map[[2]int]*grpc.ClientConn // guarded by mu; by server and number
}

func newDialer(c *launch.Cluster, servers []*server, from *netns.Handle) (*dialer, error) {
	dir, err := c.Issue(provision.OperatorDir, "chaos")
	if err != nil {
		return nil, err
	}
	ca, caErr := pki.LoadCA(c.Path(provision.CADir))
	operator, err := pki.OpenSource(dir)
	return &dialer{servers: servers, from: from, ca: ca, operator: operator, conns: map[[2]int]*grpc.ClientConn{}}, errors.Join(caErr, err)
}

// Operator implements [load.Dialer]. Connections are created on first use and
// reconnect automatically.
func (d *dialer) Operator(server, number int) *grpc.ClientConn {
	d.mu.Lock()
	defer d.mu.Unlock()
	key := [2]int{server, number}
	cc := d.conns[key]
	if cc == nil {
		cc = d.dial(server, d.operator)
		d.conns[key] = cc
	}
	return cc
}

// Agent implements [load.Dialer].
func (d *dialer) Agent(namespace, workload, podUID string) ([]*grpc.ClientConn, func(), error) {
	id := pki.ID{Cluster: launch.ClusterName, Role: pki.RoleAgent, Name: namespace + "/Deployment/" + workload + "/" + podUID}
	b, err := d.ca.Issue(pki.Template{ID: id, TTL: agentTTL}, time.Now())
	if err != nil {
		return nil, nil, fmt.Errorf("issue %s: %w", id, err)
	}
	source := pki.NewSource(b)
	var conns []*grpc.ClientConn
	for i := range d.servers {
		conns = append(conns, d.dial(i, source))
	}
	return conns, func() {
		for _, cc := range conns {
			_ = cc.Close() // fails only if already closed
		}
	}, nil
}

func (d *dialer) dial(server int, source *pki.Source) *grpc.ClientConn {
	return dialServer(d.from, d.servers[server].Config.Advertise, source)
}

func dialServer(from *netns.Handle, address string, source *pki.Source) *grpc.ClientConn {
	conf := pki.ClientConfig(source, pki.Policy{ALPN: []string{"h2"}, Roles: []pki.Role{pki.RoleServer}})
	cc, err := grpc.NewClient("passthrough:///"+address,
		grpc.WithTransportCredentials(credentials.NewTLS(conf)),
		grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			return launch.Dial(ctx, from, address)
		}),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff: backoff.Config{
				BaseDelay: 20 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: 200 * time.Millisecond,
			},
			MinConnectTimeout: time.Second,
		}),
		// The keepalive timeout also sets TCP_USER_TIMEOUT, which detects partitions.
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 2 * time.Second, PermitWithoutStream: true}),
		grpc.WithDisableServiceConfig())
	if err != nil {
		// NewClient fails only on invalid options.
		panic(fmt.Sprintf("chaos: create gRPC client: %v", err))
	}
	cc.Connect()
	return cc
}

func (d *dialer) close() error {
	d.mu.Lock()
	defer d.mu.Unlock()
	var errs []error
	for _, cc := range d.conns {
		errs = append(errs, cc.Close())
	}
	return errors.Join(errs...)
}
