package peersim

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/emptypb"
	"sigs.k8s.io/yaml"

	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
)

// baseClient holds the session state and user operations common to all clients.
type baseClient struct {
	*peer
	config atomic.Pointer[clientConfig]
	// conns is nil until the client watches pods.
	conns atomic.Pointer[agentConns]

	mu         sync.Mutex
	session    *manager.SessionInfo     // guarded by mu; nil while disconnected
	manager    managersvc.ManagerClient // guarded by mu
	intercepts []*manager.InterceptInfo // guarded by mu
}

// clientConfig is the part of the manager's client configuration that is simulated.
type clientConfig struct {
	Cluster struct{ MappedNamespaces []string }
}

// ErrNoSession is returned when the client is not connected.
var ErrNoSession = errors.New("client has no session")

func (c *baseClient) setSession(s *manager.SessionInfo, m managersvc.ManagerClient) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.session, c.manager, c.intercepts = s, m, nil
}

func (c *baseClient) setIntercepts(s *manager.SessionInfo, list []*manager.InterceptInfo) {
	c.mu.Lock()
	c.intercepts = slices.Clone(list)
	c.mu.Unlock()
	c.add(Event{Kind: Snapshot, Session: s.GetSessionId(), Subject: summary(list)})
}

// Session returns the current session, or nil if there is none.
func (c *baseClient) Session() *manager.SessionInfo {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.session
}

// Intercepts returns the client's latest view of its intercepts.
func (c *baseClient) Intercepts() []*manager.InterceptInfo {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.intercepts)
}

// Manager returns the current manager client and session, or [ErrNoSession].
func (c *baseClient) Manager() (managersvc.ManagerClient, *manager.SessionInfo, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.session == nil {
		return nil, nil, ErrNoSession
	}
	return c.manager, c.session, nil
}

// applyPrepared copies the result of PrepareIntercept into spec.
func applyPrepared(spec *manager.InterceptSpec, p *manager.PreparedIntercept) {
	if spec.GetPortIdentifier() == "all" {
		spec.PortIdentifier = ""
	}
	if spec.GetNoDefaultPort() {
		spec.Name = spec.GetAgent() + "/" + p.GetContainerName()
	}
	spec.TargetPort = cmp.Or(spec.GetTargetPort(), p.GetContainerPort())
	spec.Namespace, spec.WorkloadKind = p.GetNamespace(), p.GetWorkloadKind()
	spec.ServiceName, spec.ServiceUid = p.GetServiceName(), p.GetServiceUid()
	spec.ServicePortName, spec.ServicePort = p.GetServicePortName(), p.GetServicePort()
	spec.Protocol, spec.ContainerName, spec.ContainerPort = p.GetProtocol(), p.GetContainerName(), p.GetContainerPort()
	spec.PodPorts, spec.ServiceIps = p.GetPodPorts(), p.GetServiceIps()
}

// refusal returns the error in p. Only the categories 1 to 3 are not taken for bugs.
func refusal(p *manager.PreparedIntercept) error {
	if c := p.GetErrorCategory(); c < 1 || c > 3 {
		return fmt.Errorf("the client asks for a bug report, because the error has category %d", c)
	}
	return errors.New(p.GetError())
}

// Intercept prepares and creates an intercept and waits for it to leave WAITING. It
// returns an error unless the intercept becomes ACTIVE. It updates spec with the
// result of PrepareIntercept.
func (c *baseClient) Intercept(ctx context.Context, spec *manager.InterceptSpec) (*manager.InterceptInfo, error) {
	m, s, err := c.Manager()
	if err != nil {
		return nil, err
	}
	req := &manager.CreateInterceptRequest{Session: s, InterceptSpec: spec}
	p, err := m.PrepareIntercept(ctx, req)
	if err != nil {
		return nil, err
	}
	if p.GetError() != "" {
		return nil, refusal(p)
	}
	applyPrepared(spec, p)
	mark := c.Mark()
	created, err := m.CreateIntercept(ctx, req)
	if err != nil {
		return nil, err
	}
	settled := created
	seen := func(Event) bool {
		for _, i := range c.Intercepts() {
			if i.GetId() == created.GetId() && i.GetDisposition() != manager.InterceptDispositionType_WAITING {
				settled = i
				return true
			}
		}
		return false
	}
	if _, _, err := c.Wait(ctx, mark, seen); err != nil {
		return created, fmt.Errorf("intercept %s is still %s: %w", created.GetId(), created.GetDisposition(), err)
	}
	if settled.GetDisposition() != manager.InterceptDispositionType_ACTIVE {
		return settled, fmt.Errorf("intercept %s is %s: %s", settled.GetId(), settled.GetDisposition(), settled.GetMessage())
	}
	return settled, nil
}

// Remove removes an intercept by name.
func (c *baseClient) Remove(ctx context.Context, name string) error {
	m, s, err := c.Manager()
	if err != nil {
		return err
	}
	_, err = m.RemoveIntercept(ctx, &manager.RemoveInterceptRequest2{Session: s, Name: name})
	return err
}

// fetchConfig makes the calls that an upstream client makes after it arrives.
func (c *baseClient) fetchConfig(ctx context.Context, m managersvc.ManagerClient, s *manager.SessionInfo) error {
	if _, err := m.GetKnownWorkloadKinds(ctx, s); err != nil && code(err) != codes.Unimplemented {
		return fmt.Errorf("GetKnownWorkloadKinds: %w", err)
	}
	// The upstream client only logs an RPC error, but null zeroes its timeouts.
	if cfg, err := m.GetClientConfig(ctx, new(emptypb.Empty)); err == nil {
		var mapping *clientConfig
		if yaml.Unmarshal(cfg.GetConfigYaml(), &mapping) != nil || mapping == nil {
			return fmt.Errorf("client configuration %q is not a mapping", cfg.GetConfigYaml())
		}
		c.config.Store(mapping)
	}
	return nil
}

// checkClusterInfo fails where an upstream client refuses to set up its network.
func checkClusterInfo(info *manager.ClusterInfo) error {
	if _, ok := netip.AddrFromSlice(info.GetManagerPodIp()); !ok {
		return fmt.Errorf("manager_pod_ip has %d bytes", len(info.GetManagerPodIp()))
	}
	return nil
}

// openSession resumes s if it is valid, and otherwise starts a new session.
func (c *baseClient) openSession(
	ctx context.Context, m managersvc.ManagerClient, info *manager.ClientInfo, s *manager.SessionInfo,
) (*manager.SessionInfo, error) {
	if err := checkVersion(ctx, m); err != nil {
		return nil, err
	}
	if s != nil {
		_, err := m.Remain(ctx, &manager.RemainRequest{Session: s})
		if err != nil {
			s = nil
		}
	}
	if s != nil {
		c.add(Event{Kind: Reused, Session: s.GetSessionId()})
	} else {
		var err error
		if s, err = m.ArriveAsClient(ctx, info); err != nil {
			return nil, err
		}
		c.add(Event{Kind: Arrived, Session: s.GetSessionId()})
	}
	return s, c.fetchConfig(ctx, m, s)
}

// Lookup resolves a name, which has no trailing dot, as clients after 2.22 do: at any known
// agent, or else at the manager. The client must watch pods.
func (c *baseClient) Lookup(ctx context.Context, name string) ([]netip.Addr, error) {
	m, _, err := c.Manager()
	if err != nil {
		return nil, err
	}
	return c.conns.Load().lookup(ctx, m, name)
}

// DialOut opens the tunnel of an outbound connection.
func (c *baseClient) DialOut(ctx context.Context, conn Conn) (*Tunnel, error) {
	m, s, err := c.Manager()
	if err != nil {
		return nil, err
	}
	info := Info{Latency: 2 * time.Second, DialTimeout: 3 * time.Second, ConnID: conn.ID(), Session: s.GetSessionId()}
	return OpenTunnel(ctx, m, info, "")
}
