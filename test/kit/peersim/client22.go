package peersim

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"

	"trivet/proto/telepresence/agentsvc"
	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
)

// Client22Config configures a [Client22].
type Client22Config struct {
	// Dial is called twice, for the user daemon and for the root daemon.
	Dial Dialer
	Info *manager.ClientInfo
	// Saved, if set, is the session of an earlier client to resume.
	Saved *manager.SessionInfo
	// Agents, if set, returns a Dialer for a pod's agent. Without it, the client
	// acts as one that may not port-forward to workloads.
	Agents func(*manager.AgentPodInfo) Dialer
	// Target handles dial requests. It defaults to Echo.
	Target Target
}

// Client22 simulates a Telepresence 2.22 client after "connect" and "list". It holds
// six streams and exits, with the event [Ended], when one of them breaks.
type Client22 struct {
	baseClient
	cfg     Client22Config
	tasks   *errgroup.Group
	running context.Context // done when a task fails
	tunnels sync.WaitGroup

	agents    atomic.Pointer[manager.AgentInfoSnapshot]
	network   atomic.Pointer[manager.ClusterInfo]
	workloads sync.Map // name to *manager.WorkloadInfo
}

// Connect22 returns a client whose watches have all responded. It runs until ctx is
// done or Close or Kill is called.
func Connect22(ctx context.Context, cfg Client22Config) (*Client22, error) {
	c := &Client22{cfg: cfg, baseClient: baseClient{peer: newPeer(ctx, Timing{Remain: 5 * time.Second, Depart: 3 * time.Second}, Limits{})}}
	c.tasks, c.running = errgroup.WithContext(c.ctx)
	c.start(func() { c.add(Event{Kind: Ended, Err: c.run()}) })
	e, _, err := c.Wait(ctx, 0, func(e Event) bool { return e.Kind == Ready || e.Kind == Ended })
	if e.Kind != Ready {
		c.Close()
		return nil, cmp.Or(err, e.Err)
	}
	return c, nil
}

func (c *Client22) run() error {
	var daemons [2]managersvc.ManagerClient
	for i := range daemons {
		conn, release, err := c.cfg.Dial(c.ctx)
		if err != nil {
			return err
		}
		defer release()
		daemons[i] = managersvc.NewManagerClient(conn)
	}
	user, root := daemons[0], daemons[1]
	s, err := c.openSession(c.ctx, user, c.cfg.Info, c.cfg.Saved)
	if err != nil {
		return err
	}
	c.setSession(s, user)
	defer c.depart(user, s)
	defer c.tunnels.Wait()
	c.watchRoot(root, s)
	c.watchUser(user, s)
	if c.running.Err() == nil {
		c.add(Event{Kind: Ready, Session: s.GetSessionId()})
	}
	for sleep(c.running, c.timing.Remain) {
		_, err := user.Remain(c.running, &manager.RemainRequest{Session: s})
		c.add(Event{Kind: Remained, Session: s.GetSessionId(), Err: err})
	}
	return c.tasks.Wait()
}

// follow starts a watch and waits until it has handled a message or the client exits.
func follow[R, M any](
	c *Client22, open func(context.Context, R, ...grpc.CallOption) (grpc.ServerStreamingClient[M], error), req R, handle func(*M) error,
) {
	waiting, handled := context.WithCancel(c.running)
	defer handled()
	c.tasks.Go(func() error {
		stream, err := open(c.running, req)
		return cmp.Or(receive(stream, err, func(m *M) error {
			if err := handle(m); err != nil {
				return err
			}
			handled()
			return nil
		}), io.EOF)
	})
	<-waiting.Done()
}

func (c *Client22) watchRoot(m managersvc.ManagerClient, s *manager.SessionInfo) {
	conns := &agentConns{ctx: c.running, wg: &c.tunnels, client: &c.baseClient, session: s, dial: c.cfg.Agents, target: c.cfg.Target}
	c.conns.Store(conns)
	follow(c, m.WatchAgentPods, s, func(snap *manager.AgentPodInfoSnapshot) error {
		conns.reconcile(snap.GetAgents())
		c.add(Event{Kind: Pods, Session: s.GetSessionId(), Subject: podSummary(snap.GetAgents())})
		return nil
	})
	follow(c, m.WatchClusterInfo, s, func(info *manager.ClusterInfo) error {
		c.network.Store(info)
		return checkClusterInfo(info)
	})
}

func (c *Client22) watchUser(m managersvc.ManagerClient, s *manager.SessionInfo) {
	c.tasks.Go(func() error {
		stream, err := m.WatchDial(c.running, s)
		return receive(stream, err, c.dialHandler(m))
	})
	follow(c, m.WatchAgents, s, func(snap *manager.AgentInfoSnapshot) error {
		c.agents.Store(snap)
		return nil
	})
	follow(c, m.WatchIntercepts, s, func(snap *manager.InterceptInfoSnapshot) error {
		c.setIntercepts(s, snap.GetIntercepts())
		return nil
	})
	follow(c, m.WatchWorkloads, &manager.WorkloadEventsRequest{SessionInfo: s}, func(d *manager.WorkloadEventsDelta) error {
		for _, e := range d.GetEvents() {
			w := e.GetWorkload()
			if e.GetType() == manager.WorkloadEvent_DELETED {
				c.workloads.Delete(w.GetName())
			} else {
				c.workloads.Store(w.GetName(), w)
			}
		}
		return nil
	})
}

func (c *Client22) dialHandler(via Tunneler) func(*manager.DialRequest) error {
	return func(req *manager.DialRequest) error {
		c.handleDial(c.running, &c.tunnels, via, c.Session().GetSessionId(), req, c.cfg.Target)
		return nil
	}
}

// Network returns the latest cluster information.
func (c *Client22) Network() *manager.ClusterInfo { return c.network.Load() }

// Lists reports whether "list" would show the workload to a user who may not list
// namespaces.
func (c *Client22) Lists(workload string) bool {
	_, ok := c.workloads.Load(workload)
	config := c.config.Load()
	return ok && config != nil && slices.Contains(config.Cluster.MappedNamespaces, c.cfg.Info.GetNamespace())
}

// Intercept creates an intercept, waits until it is ACTIVE and connects to its pod.
func (c *Client22) Intercept(ctx context.Context, spec *manager.InterceptSpec) (*manager.InterceptInfo, error) {
	info, err := c.baseClient.Intercept(ctx, spec)
	if err != nil {
		return info, err
	}
	return info, c.connectPod(info.GetPodIp())
}

// Replace is "replace WORKLOAD" with the default of all ports. container may be empty.
func (c *Client22) Replace(ctx context.Context, workload, container string) (*manager.InterceptInfo, error) {
	return c.Intercept(ctx, &manager.InterceptSpec{
		Name: workload, Client: c.cfg.Info.GetName(), Agent: workload, Namespace: c.cfg.Info.GetNamespace(), ContainerName: container,
		Mechanism: "tcp", TargetHost: "127.0.0.1", PortIdentifier: "all", Replace: true, NoDefaultPort: true,
	})
}

// SetLogLevel is "loglevel LEVEL". The request has no session, but shares the session's connection.
func (c *Client22) SetLogLevel(ctx context.Context, level string, d time.Duration) error {
	m, _, err := c.Manager()
	if err != nil {
		return err
	}
	_, err = m.SetLogLevel(ctx, &manager.LogLevelRequest{LogLevel: level, Duration: durationpb.New(d)})
	return err
}

// Ingest returns the agent whose environment and mounts "ingest" would use.
func (c *Client22) Ingest(ctx context.Context, workload string) (*manager.AgentInfo, error) {
	for _, a := range c.agents.Load().GetAgents() {
		if a.GetName() == workload {
			return a, c.connectPod(a.GetPodIp())
		}
	}
	m, s, err := c.Manager()
	if err != nil {
		return nil, err
	}
	snap, err := m.EnsureAgent(ctx, &manager.EnsureAgentRequest{Session: s, Name: workload})
	if err != nil {
		return nil, err
	}
	a := snap.GetAgents()[0]
	return a, c.connectPod(a.GetPodIp())
}

// connectPod connects to a pod's agent. It fails if the pod watch has not delivered the pod,
// where the upstream client hangs for a minute.
func (c *Client22) connectPod(ip string) error {
	conns := c.conns.Load()
	pod := conns.find(func(p *manager.AgentPodInfo) bool { return net.IP(p.GetPodIp()).String() == ip })
	if pod == nil {
		return fmt.Errorf("WatchAgentPods has not delivered the pod at %s", ip)
	}
	if c.cfg.Agents == nil {
		return nil
	}
	return conns.withAgent(c.running, pod, func(agentsvc.AgentClient) error { return nil })
}
