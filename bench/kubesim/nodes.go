package kubesim

import (
	"context"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	corev1 "k8s.io/api/core/v1"

	"trivet/internal/build"
	"trivet/internal/dialer"
	"trivet/internal/kube"
	"trivet/internal/pki"
	"trivet/internal/serverpool"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/proto/trivet/node/v1/nodesvc"
	"trivet/test/kubetest"
)

const connectTimeout = time.Minute

// Nodes simulates node daemons. Each has a certificate, a connection with health checks
// and a control stream. They run no agents or modules, and do not connect to the relays.
type Nodes struct {
	ca          *pki.CA
	servers     []string
	dialer      dialer.Func
	disconnects atomic.Int64

	ctx    context.Context
	cancel context.CancelFunc
	wg     sync.WaitGroup
}

// ConnectNodes starts count nodes, spread over the servers, and returns once each has
// received its desired state. The caller must close the result.
func ConnectNodes(ctx context.Context, cluster *kubetest.Cluster, count int) (_ *Nodes, err error) {
	n := &Nodes{dialer: func(ctx context.Context, address string) (net.Conn, error) {
		return cluster.Dialer(kubetest.Node1)(ctx, "tcp", address)
	}}
	if n.ca, err = cluster.IssuingCA(ctx); err != nil {
		return nil, err
	}
	if n.servers, err = resolveServers(ctx, cluster.Admin); err != nil {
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

// resolveServers returns the addresses of the servers' pods.
func resolveServers(ctx context.Context, client *kube.Client) ([]string, error) {
	var published corev1.ConfigMap
	if err := client.Get(ctx, kube.ConfigMaps, kubetest.Namespace, kube.ClusterConfigMap, &published); err != nil {
		return nil, err
	}
	servers := strings.Fields(published.Data[kube.KeyServers])
	for i, server := range servers {
		host, port, _ := net.SplitHostPort(server)
		name, _, _ := strings.Cut(host, ".")
		var pod corev1.Pod
		if err := client.Get(ctx, kube.Pods, kubetest.Namespace, name, &pod); err != nil {
			return nil, err
		}
		servers[i] = net.JoinHostPort(pod.Status.PodIP, port)
	}
	return servers, nil
}

func (n *Nodes) connect(ctx context.Context, i int) error {
	name, first := simName(i), i%len(n.servers)
	creds, err := n.ca.Issue(pki.Template{ID: pki.ID{Cluster: n.ca.Cluster, Role: pki.RoleNode, Name: name}}, time.Now())
	if err != nil {
		return err
	}
	pool, err := serverpool.New(serverpool.Config{
		Servers: slices.Concat(n.servers[first:], n.servers[:first]), Credentials: serverpool.MutualTLS(pki.NewSource(creds)), Dialer: n.dialer,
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
		return nil
	case <-time.After(connectTimeout):
		return fmt.Errorf("node %s did not connect; last error: %v", name, lastErr.Load())
	case <-ctx.Done():
		return ctx.Err()
	}
}

func holdStream(ctx context.Context, conn *serverpool.Conn, name string, onState func()) error {
	stream, err := nodesvc.NewNodeControlClient(conn).Sync(ctx)
	if err != nil {
		return err
	}
	hello := &nodev1.NodeHello{Name: name, BootId: name, Version: build.Version}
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
