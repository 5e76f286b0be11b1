//go:build linux

package bench

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"trivet/internal/auth/provision"
	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/proto/trivet/node/v1/nodesvc"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

const (
	// interceptsPerWorkload is the number of intercepts that share an agent.
	interceptsPerWorkload = 10
	// populateWorkers is the number of concurrent RPCs while populating a cluster.
	populateWorkers = 256
	// heartbeatInterval is well below the 70 s TTL of an agent session.
	heartbeatInterval = 15 * time.Second
	// populateTimeout bounds populating a cluster.
	populateTimeout = 10 * time.Minute
	namespace       = "bench"
	product         = "telepresence"
	version         = "2.30.0"
)

// A population is synthetic cluster state: a node with workloads, an agent per
// workload, client sessions and intercepts. Agents send heartbeats; client sessions
// outlast the run without them.
type population struct {
	desc   string
	t      *trivetStore
	agents []*manager.SessionInfo
	// nodes and clients hold one connection per server with the respective role.
	nodes, clients       []*grpc.ClientConn
	sessions, intercepts int
	next                 atomic.Uint64
	cancel               context.CancelFunc
	wg                   sync.WaitGroup
}

// populate creates the sessions and intercepts requested by o.
func populate(ctx context.Context, t *trivetStore, o FailoverOptions) (*population, error) {
	start := time.Now()
	p := &population{
		t: t, sessions: o.Sessions, intercepts: o.Intercepts,
		desc: fmt.Sprintf("%d sessions, %d intercepts", o.Sessions, o.Intercepts),
	}
	runCtx, cancel := context.WithCancel(ctx)
	p.cancel = cancel
	ctx, done := context.WithTimeout(ctx, populateTimeout)
	defer done()
	if err := p.fill(ctx, runCtx); err != nil {
		return nil, errors.Join(fmt.Errorf("populate cluster: %w", err), p.close())
	}
	fmt.Fprintf(o.Progress, "created %s in %s\n", p.desc, time.Since(start).Round(time.Second))
	return p, nil
}

func (p *population) fill(ctx, runCtx context.Context) error {
	if err := p.t.raiseLimits(ctx); err != nil {
		return err
	}
	for i := range p.t.procs {
		for _, c := range []struct {
			roleDir string
			to      *[]*grpc.ClientConn
		}{{provision.NodesDir, &p.nodes}, {provision.ClientsDir, &p.clients}} {
			cc, err := p.t.dialAs(i, c.roleDir)
			if err != nil {
				return err
			}
			*c.to = append(*c.to, cc)
		}
	}
	workloads := (p.intercepts + interceptsPerWorkload - 1) / interceptsPerWorkload
	if err := p.startFakeNode(ctx, runCtx, workloads); err != nil {
		return err
	}
	if p.sessions < workloads {
		return fmt.Errorf("%d sessions are too few: %d agents are needed for %d intercepts", p.sessions, workloads, p.intercepts)
	}
	p.agents = make([]*manager.SessionInfo, workloads)
	err := forEach(ctx, workloads, func(ctx context.Context, i int) error {
		s, err := p.nextManager(p.nodes).ArriveAsAgent(ctx, newAgentInfo(i))
		p.agents[i] = s
		return err
	})
	if err != nil {
		return fmt.Errorf("agents: %w", err)
	}
	p.wg.Go(func() { p.sendHeartbeats(runCtx) })
	owners := make([]*manager.SessionInfo, p.sessions-workloads)
	err = forEach(ctx, len(owners), func(ctx context.Context, i int) (err error) {
		owners[i], err = p.nextManager(p.clients).ArriveAsClient(ctx, newClientInfo("client", i, version))
		return err
	})
	if err != nil {
		return fmt.Errorf("clients: %w", err)
	}
	err = forEach(ctx, p.intercepts, func(ctx context.Context, i int) error {
		return p.createIntercept(ctx, i, owners[i%len(owners)])
	})
	if err != nil {
		return fmt.Errorf("intercepts: %w", err)
	}
	return nil
}

// newAgentInfo describes the agent of workload i.
func newAgentInfo(i int) *manager.AgentInfo {
	return &manager.AgentInfo{
		Name: workloadName(i), Namespace: namespace, Kind: "Deployment",
		PodName: workloadName(i) + "-0", PodUid: podUID(i), PodIp: "10.0.0.5",
		Product: product, Version: version, Mechanisms: []*manager.AgentInfo_Mechanism{{Name: "tcp", Product: product, Version: version}},
	}
}

// newClientInfo describes client i, whose name starts with prefix.
func newClientInfo(prefix string, i int, clientVersion string) *manager.ClientInfo {
	return &manager.ClientInfo{
		Name: fmt.Sprintf("%s-%d", prefix, i), InstallId: fmt.Sprintf("install-%d", i),
		Product: product, Version: clientVersion, Namespace: namespace,
	}
}

func workloadName(i int) string { return fmt.Sprintf("app-%d", i) }
func podUID(i int) string       { return fmt.Sprintf("pod-%d", i) }

// startFakeNode reports the workloads as a node would and keeps its stream open
// until runCtx is done.
func (p *population) startFakeNode(ctx, runCtx context.Context, workloads int) error {
	list := new(nodev1.Workloads)
	for i := range workloads {
		list.Workloads = append(list.Workloads, &nodev1.Workload{
			Namespace: namespace, Name: workloadName(i), Kind: "Deployment", Pods: []*nodev1.Pod{{
				Name: workloadName(i) + "-0", Uid: podUID(i), Ip: "10.0.0.5",
				Containers: []*nodev1.Container{{Name: "app", Ports: []*nodev1.ContainerPort{{Name: "http", Port: 8080, Protocol: "TCP"}}}},
			}},
		})
	}
	hello := &nodev1.NodeHello{Name: benchName, BootId: "bench", Version: "bench", StealBackend: "none"}
	first := &nodev1.NodeReport{Hello: hello, Workloads: list}
	synced := make(chan struct{})
	p.wg.Go(func() {
		for n := 0; runCtx.Err() == nil; n++ {
			// After any error, reconnect to the next server.
			_ = p.runNodeStream(runCtx, p.nodes[n%len(p.nodes)], first, synced)
			_ = sleep(runCtx, controlTimeout/10) // the loop condition checks runCtx
			first = &nodev1.NodeReport{Hello: first.GetHello()}
		}
	})
	select {
	case <-synced:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("report %d workloads: %w", workloads, ctx.Err())
	}
}

// runNodeStream runs one Sync stream and closes synced on the first response.
func (p *population) runNodeStream(ctx context.Context, cc *grpc.ClientConn, first *nodev1.NodeReport, synced chan struct{}) error {
	stream, err := nodesvc.NewNodeControlClient(cc).Sync(ctx)
	if err != nil {
		return err
	}
	if err := stream.Send(first); err != nil {
		return err
	}
	for {
		if _, err := stream.Recv(); err != nil {
			return err
		}
		if first.GetWorkloads() != nil {
			select {
			case <-synced:
			default:
				close(synced)
			}
		}
	}
}

// createIntercept creates an intercept and activates it as its agent.
func (p *population) createIntercept(ctx context.Context, i int, owner *manager.SessionInfo) error {
	at := i / interceptsPerWorkload
	spec := &manager.InterceptSpec{
		Name: fmt.Sprintf("intercept-%d", i), Client: benchName, Agent: workloadName(at), Namespace: namespace, Mechanism: "http",
		TargetHost: "127.0.0.1", TargetPort: 8080, PortIdentifier: "http", HeaderFilters: map[string]string{"x-bench": fmt.Sprint(i)},
	}
	created, err := p.nextManager(p.clients).CreateIntercept(ctx, &manager.CreateInterceptRequest{Session: owner, InterceptSpec: spec})
	if err != nil {
		return err
	}
	_, err = p.nextManager(p.nodes).ReviewIntercept(ctx, &manager.ReviewInterceptRequest{
		Session: p.agents[at], Id: created.GetId(), Disposition: manager.InterceptDispositionType_ACTIVE, PodIp: "10.0.0.5",
	})
	return err
}

// sendHeartbeats keeps the agent sessions alive.
func (p *population) sendHeartbeats(ctx context.Context) {
	for sleep(ctx, heartbeatInterval) == nil {
		// Errors are tolerated: the next round is still within the TTL.
		_ = forEach(ctx, len(p.agents), func(ctx context.Context, i int) error {
			ctx, cancel := context.WithTimeout(ctx, heartbeatInterval/3)
			defer cancel()
			_, err := p.nextManager(p.nodes).Remain(ctx, &manager.RemainRequest{Session: p.agents[i]})
			if err != nil {
				_, err = p.nextManager(p.nodes).Remain(ctx, &manager.RemainRequest{Session: p.agents[i]})
			}
			return err
		})
	}
}

// nextManager returns a client for the next server in round-robin order.
func (p *population) nextManager(conns []*grpc.ClientConn) managersvc.ManagerClient {
	return managersvc.NewManagerClient(conns[p.next.Add(1)%uint64(len(conns))])
}

// countLost returns the most sessions and intercepts missing on any one server.
func (p *population) countLost(ctx context.Context) (float64, error) {
	ops, closeAll, err := p.t.operators()
	if err != nil {
		return 0, err
	}
	defer closeAll()
	worst := 0
	for i, op := range ops {
		st, err := op.Status(ctx, new(operatorv1.StatusRequest), grpc.WaitForReady(true))
		if err != nil {
			return 0, fmt.Errorf("get status of %s: %w", p.t.procs[i].Name, err)
		}
		lost := max(0, p.sessions-int(st.GetAgents()+st.GetClients())) + max(0, p.intercepts-int(st.GetIntercepts()))
		worst = max(worst, lost)
	}
	return float64(worst), nil
}

func (p *population) close() error {
	p.cancel()
	p.wg.Wait()
	var errs []error
	for _, cc := range append(p.nodes, p.clients...) {
		errs = append(errs, cc.Close())
	}
	return errors.Join(errs...)
}

// forEach calls do concurrently for each i in [0, n), stopping at the first error.
func forEach(ctx context.Context, n int, do func(ctx context.Context, i int) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var next atomic.Int64
	var wg sync.WaitGroup
	for range min(populateWorkers, n) {
		wg.Go(func() {
			for ctx.Err() == nil {
				i := int(next.Add(1)) - 1
				if i >= n {
					return
				}
				if err := do(ctx, i); err != nil {
					cancel(err)
				}
			}
		})
	}
	wg.Wait()
	return context.Cause(ctx)
}
