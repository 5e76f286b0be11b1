//go:build linux

package kubesim

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	corev1 "k8s.io/api/core/v1"

	"trivet/internal/auth/pki"
	"trivet/internal/build"
	"trivet/internal/kube"
	"trivet/internal/rpc/dialer"
	"trivet/internal/rpc/serverpool"
	"trivet/node/relayclient"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/proto/trivet/node/v1/nodesvc"
	"trivet/test/kit/kubetest"
)

const connectTimeout = time.Minute

// idleConns is the number of connections that a real node keeps at each relay.
var idleConns = map[carrierv1.Service]int{
	carrierv1.Service_SERVICE_TUNNEL: 4, carrierv1.Service_SERVICE_DEBUG: 2,
	carrierv1.Service_SERVICE_ROWS: 2, carrierv1.Service_SERVICE_INSPECT: 2,
}

// Nodes simulates idle node daemons. Each has a certificate, a control stream, a module
// stream and idle relay connections. The latter go only to the leader, because those to
// all servers would exceed the descriptor limit of one process.
type Nodes struct {
	leader        string // pod name
	leaderAddress string
	ca            *pki.CA
	servers       []string
	dialer        dialer.Func
	disconnects   atomic.Int64

	ctx    context.Context
	cancel context.CancelFunc
	wg     sync.WaitGroup
}

// ConnectNodes starts count nodes, spread over the servers, and returns once each has
// received its desired state. The caller must close the result.
func ConnectNodes(ctx context.Context, cluster *kubetest.Cluster, count int, leader string) (_ *Nodes, err error) {
	n := &Nodes{leader: leader, dialer: func(ctx context.Context, address string) (net.Conn, error) {
		return cluster.Dialer(kubetest.Node1)(ctx, "tcp", address)
	}}
	n.ca, err = cluster.IssuingCA(ctx)
	if err != nil {
		return nil, err
	}
	if err := n.resolveServers(ctx, cluster.Admin); err != nil {
		return nil, err
	}
	n.ctx, n.cancel = context.WithCancel(ctx)
	if err := forEach(ctx, count, n.connect); err != nil {
		n.Close()
		return nil, err
	}
	n.disconnects.Store(0)
	return n, nil
}

// resolveServers finds the addresses of the servers' pods.
func (n *Nodes) resolveServers(ctx context.Context, client *kube.Client) error {
	var published corev1.ConfigMap
	if err := client.Get(ctx, kube.ConfigMaps, kubetest.Namespace, kube.ClusterConfigMap, &published); err != nil {
		return err
	}
	for server := range strings.FieldsSeq(published.Data[kube.KeyServers]) {
		host, port, _ := net.SplitHostPort(server)
		name, _, _ := strings.Cut(host, ".")
		var pod corev1.Pod
		if err := client.Get(ctx, kube.Pods, kubetest.Namespace, name, &pod); err != nil {
			return err
		}
		address := net.JoinHostPort(pod.Status.PodIP, port)
		n.servers = append(n.servers, address)
		if name == n.leader {
			n.leaderAddress = address
		}
	}
	return nil
}

func (n *Nodes) connect(ctx context.Context, i int) error {
	name, first := simName(i), i%len(n.servers)
	creds, err := n.ca.Issue(pki.Template{ID: pki.ID{Cluster: n.ca.Cluster, Role: pki.RoleNode, Name: name}}, time.Now())
	if err != nil {
		return err
	}
	pool, err := serverpool.New(serverpool.Config{
		Servers:     slices.Concat(n.servers[first:], n.servers[:first]),
		Credentials: serverpool.MutualTLS(pki.NewSource(creds)),
		Dialer:      n.dialer,
		Heartbeats:  true,
	})
	if err != nil {
		return err
	}
	var lastErr atomic.Value // string
	synced := make(chan struct{})
	onState := sync.OnceFunc(func() { close(synced) })
	n.wg.Go(func() {
		defer pool.Close()
		pool.RunStreamNotify(n.ctx, "control", func(ctx context.Context, conn *serverpool.Conn) error {
			return holdStream(ctx, conn, name, onState)
		}, func(_ *serverpool.Conn, err error) {
			n.disconnects.Add(1)
			lastErr.Store(err.Error())
		})
	})
	select {
	case <-synced:
		n.startServices(pool)
		return nil
	case <-time.After(connectTimeout):
		return fmt.Errorf("node %s did not connect; last error: %v", name, lastErr.Load())
	case <-ctx.Done():
		return ctx.Err()
	}
}

// startServices holds a node's module stream and its idle relay connections.
func (n *Nodes) startServices(pool *serverpool.Pool) {
	n.wg.Go(func() {
		pool.RunStream(n.ctx, "module", func(ctx context.Context, conn *serverpool.Conn) error {
			stream, err := nodesvc.NewNodeControlClient(conn).SyncModules(ctx)
			if err == nil {
				err = stream.Send(&nodev1.ModuleReport{Report: &nodev1.ModuleReport_Hello{Hello: new(nodev1.ModulesHello)}})
			}
			for err == nil {
				_, err = stream.Recv()
			}
			return err
		})
	})
	for service, count := range idleConns {
		n.wg.Go(func() {
			relayclient.Run(n.ctx, relayclient.Config{
				Service: service, IdleConns: count, Pool: pool, Dial: n.dialLeader, Logger: slog.New(slog.DiscardHandler),
				Serve: func(conn net.Conn, _ string) { _ = conn.Close() },
			})
		})
	}
}

// dialLeader connects to the leader's advertised address, and blocks for any other.
func (n *Nodes) dialLeader(ctx context.Context, address string) (net.Conn, error) {
	if strings.HasPrefix(address, n.leader+".") {
		return n.dialer(ctx, n.leaderAddress)
	}
	<-n.ctx.Done()
	return nil, n.ctx.Err()
}

func holdStream(ctx context.Context, conn *serverpool.Conn, name string, onState func()) error {
	stream, err := nodesvc.NewNodeControlClient(conn).Sync(ctx)
	if err != nil {
		return err
	}
	hello := &nodev1.NodeHello{Name: name, BootId: name, Version: build.Version, Modules: true, Debug: true}
	_ = stream.Send(&nodev1.NodeReport{Hello: hello, Workloads: new(nodev1.Workloads)}) // Recv returns the error
	for {
		if _, err := stream.Recv(); err != nil {
			return err
		}
		onState()
	}
}

// Disconnects returns how often a control stream has failed since all were connected.
func (n *Nodes) Disconnects() int64 { return n.disconnects.Load() }

// Close stops the nodes.
func (n *Nodes) Close() {
	n.cancel()
	n.wg.Wait()
}
