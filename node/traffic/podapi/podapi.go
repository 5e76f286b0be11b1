//go:build linux

// Package podapi serves the API for applications (package appapi) on the loopback
// addresses of pods.
//
// A pod opts in with a container whose environment sets [appapi.PortVariable] to the
// cluster's port. It is then served for its whole life, with or without an agent. The
// supervisor holds the listeners, so callers wait while the traffic process restarts.
package podapi

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"trivet/internal/actor"
	"trivet/internal/http/appapi"
	"trivet/internal/http/httpfilter"
	"trivet/internal/runtime/panics"
	"trivet/internal/timing/retry"
	"trivet/node/ipc"
	"trivet/node/workload"
)

const (
	// sidecarContainer is the name of an upstream agent, which serves the API itself.
	sidecarContainer = "traffic-agent"
	// listenMin and listenMax bound the backoff between attempts to listen in a pod.
	listenMin, listenMax = 100 * time.Millisecond, 30 * time.Second
	// requestTimeout bounds a request to the supervisor.
	requestTimeout = 5 * time.Second
)

// Config configures a Server.
type Config struct {
	Source workload.Source
	// Listen returns listeners in a network namespace. They stay open under key, even if
	// the caller closes its own, until Release.
	Listen  func(ctx context.Context, key string, ns workload.Net, addresses []string) ([]net.Listener, error)
	Release func(ctx context.Context, key string) error
	// Inherited lists the keys of an earlier process.
	Inherited []string
	Logger    *slog.Logger
}

// A Claim is an intercept that takes messages away from a pod.
type Claim struct {
	// Intercept is the intercept's ID. Container and Port are its target.
	Intercept, Container string
	Port                 uint16
	// Filter is nil for all messages.
	Filter   *httpfilter.Filter
	Metadata map[string]string
}

// A Server serves the API in the pods of a node. It is safe for concurrent use.
type Server struct {
	cfg         Config
	port        atomic.Uint32
	portChanged chan struct{}
	claims      sync.Map // pod UID to []Claim, in the order in which they are tried
}

// New returns a Server that serves no pod until it has a port.
func New(cfg Config) *Server { return &Server{cfg: cfg, portChanged: make(chan struct{}, 1)} }

// SetPort sets the cluster's port. Zero disables the API.
func (s *Server) SetPort(port uint16) {
	if s.port.Swap(uint32(port)) == uint32(port) {
		return
	}
	select {
	case s.portChanged <- struct{}{}:
	default: // already pending
	}
}

// SetClaims replaces the claims on the messages of a pod, and takes ownership of them.
func (s *Server) SetClaims(uid string, claims []Claim) {
	if len(claims) == 0 {
		s.claims.Delete(uid)
		return
	}
	slices.SortFunc(claims, func(a, b Claim) int {
		return cmp.Or(a.shape().Compare(b.shape()), cmp.Compare(a.Intercept, b.Intercept))
	})
	s.claims.Store(uid, claims)
}

func (c Claim) shape() httpfilter.Shape {
	if c.Filter == nil {
		return httpfilter.Shape{}
	}
	return c.Filter.Shape
}

// An endpoint is the API in one pod.
type endpoint struct {
	pod  *workload.Pod
	port uint16
	// containers names the containers that have opted in.
	containers atomic.Pointer[[]string]
	stop       context.CancelFunc
	done       chan struct{}
}

// Run serves the pods that opt in until ctx is done. It leaves their listeners to the
// next process.
func (s *Server) Run(ctx context.Context) {
	served := map[string]*endpoint{}
	defer func() {
		for _, e := range served {
			<-e.done
		}
	}()
	inherited := s.cfg.Inherited
	var refused map[string]bool
	for {
		step, end := actor.Step(ctx, "follow the pods")
		set, changed := s.cfg.Source.Get()
		var wanted map[string]*endpoint
		wanted, refused = s.listEndpoints(set, refused)
		// Close the listeners that the previous process left for pods that no longer need them.
		for _, key := range inherited {
			if wanted[key] == nil {
				s.release(step, key)
			}
		}
		inherited = nil
		s.stopUnwanted(step, served, wanted)
		s.startWanted(ctx, served, wanted)
		end()
		select {
		case <-changed:
		case <-s.portChanged:
		case <-ctx.Done():
			return
		}
	}
}

// listEndpoints returns the endpoints that set needs, by key, and the UIDs of the pods that
// ask for an endpoint but cannot have it. It logs the pods that are not in reported.
func (s *Server) listEndpoints(set *workload.Set, reported map[string]bool) (wanted map[string]*endpoint, refused map[string]bool) {
	port := uint16(s.port.Load())
	if port == 0 || set == nil {
		return nil, nil
	}
	wanted, refused = map[string]*endpoint{}, map[string]bool{}
	for _, w := range set.Workloads {
		for _, pod := range w.Pods {
			containers, err := listCallers(pod, port)
			if err != nil {
				refused[pod.UID] = true
				if !reported[pod.UID] {
					s.cfg.Logger.Warn("not serving the API for applications", "pod", pod.Namespace+"/"+pod.Name, "err", err)
				}
			}
			if len(containers) > 0 {
				e := &endpoint{pod: pod, port: port}
				e.containers.Store(&containers)
				wanted[ipc.ListenerKey(pod.UID, pod.Net, port)] = e
			}
		}
	}
	return wanted, refused
}

// listCallers returns the names of the containers to serve. The error describes a container
// that asks for the API and does not get it.
func listCallers(pod *workload.Pod, port uint16) (names []string, err error) {
	for _, c := range pod.Containers {
		if c.Name == sidecarContainer {
			return nil, nil
		}
		switch value := c.APIPort(); {
		case value == "":
		case value != strconv.Itoa(int(port)):
			err = fmt.Errorf("container %s sets %s to %.20q, but the cluster's port is %d", c.Name, appapi.PortVariable, value, port)
		case pod.Net.Path == "":
			err = fmt.Errorf("container %s sets %s, but the pod has no network namespace of its own", c.Name, appapi.PortVariable)
		default:
			names = append(names, c.Name)
		}
	}
	return names, err
}

func (s *Server) stopUnwanted(ctx context.Context, served, wanted map[string]*endpoint) {
	for key, e := range served {
		if wanted[key] == nil {
			e.stop()
			<-e.done
			s.release(ctx, key)
			delete(served, key)
		}
	}
}

func (s *Server) startWanted(ctx context.Context, served, wanted map[string]*endpoint) {
	for key, e := range wanted {
		if running := served[key]; running != nil {
			running.containers.Store(e.containers.Load())
			continue
		}
		serving, stop := context.WithCancel(ctx)
		e.stop, e.done, served[key] = stop, make(chan struct{}), e
		go func() {
			defer close(e.done)
			panics.Rerun(serving, func(ctx context.Context) { s.serve(ctx, key, e) })
		}()
	}
}

func (s *Server) release(ctx context.Context, key string) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	defer actor.AllowStall(ctx)() // all pods wait for the one supervisor
	if err := s.cfg.Release(ctx, key); err != nil {
		s.cfg.Logger.Warn("failed to close the API for applications", "key", key, "err", err)
	}
}

// serve serves one pod until ctx is done.
func (s *Server) serve(ctx context.Context, key string, e *endpoint) {
	backoff := retry.Backoff{Min: listenMin, Max: listenMax}
	for ctx.Err() == nil {
		listeners, err := s.listen(ctx, key, e)
		if err == nil {
			err = appapi.Serve(ctx, func(m *appapi.Message) appapi.Info { return s.lookup(e, m) }, listeners...)
		}
		if err != nil && ctx.Err() == nil {
			s.cfg.Logger.Warn("failed to serve the API for applications; retrying", "pod", e.pod.Namespace+"/"+e.pod.Name, "err", err)
		}
		_ = backoff.Wait(ctx) // the loop checks ctx
	}
}

func (s *Server) listen(ctx context.Context, key string, e *endpoint) ([]net.Listener, error) {
	// An abandoned request could open listeners after their release.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), requestTimeout)
	defer cancel()
	v4 := netip.AddrPortFrom(netip.AddrFrom4([4]byte{127, 0, 0, 1}), e.port).String()
	v6 := netip.AddrPortFrom(netip.IPv6Loopback(), e.port).String()
	listeners, err := s.cfg.Listen(ctx, key, e.pod.Net, []string{v4, v6})
	if err != nil { // the pod may have no IPv6
		return s.cfg.Listen(ctx, key, e.pod.Net, []string{v4})
	}
	return listeners, nil
}

// lookup returns the answer to a pod's question about m.
func (s *Server) lookup(e *endpoint, m *appapi.Message) appapi.Info {
	stored, _ := s.claims.Load(e.pod.UID)
	claims, _ := stored.([]Claim)
	for _, c := range claims {
		// The local process that stands in for another container reads no queue.
		if slices.Contains(*e.containers.Load(), c.Container) && m.Matches(c.Port, c.Filter) {
			return appapi.Info{Intercepted: true, Metadata: c.Metadata}
		}
	}
	return appapi.Info{}
}
