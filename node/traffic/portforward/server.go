// Package portforward connects the streams that clients open to the ports of pods.
//
// Each stream carries a pod grant, in which the manager names the user, the node, the
// pod and the ports. The node chooses the address, so a client reaches nothing else.
// Because connections outlive their grants, the node also keeps asking the manager
// whether their users still have access.
package portforward

import (
	"context"
	"log/slog"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/pki"
	"trivet/internal/ticket"
	"trivet/node/workload"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/proto/trivet/carrier/v1/carriersvc"
	"trivet/tunnel/carrier"
)

// Error reasons.
const (
	reasonNoPod       = "POD_NOT_FOUND"
	reasonBadPort     = "PORT_NOT_FORWARDABLE"
	reasonUnreachable = "POD_PORT_UNREACHABLE"
	reasonRevoked     = "POD_ACCESS_REVOKED"
)

// Values of the outcome label.
const (
	outcomeConnected = "connected"
	outcomeDenied    = "denied"
	outcomeFailed    = "failed"
)

// Config holds the dependencies of a Server.
type Config struct {
	// Node is the node's name, and GrantKeys returns the keys that verify its grants.
	Node      string
	GrantKeys func() [][]byte
	// Workloads returns the node's current workloads.
	Workloads func() *workload.Set
	Manager   carriersvc.CarriersClient
	Registry  prometheus.Registerer
	Logger    *slog.Logger
}

// A Server serves the port-forward streams of a traffic process.
type Server struct {
	cfg      Config
	leases   leaseTable
	open     prometheus.Gauge
	outcomes *prometheus.CounterVec
}

// New returns a Server and registers its metrics. The caller must call Run.
func New(cfg Config) *Server {
	s := &Server{
		cfg: cfg,
		open: prometheus.NewGauge(prometheus.GaugeOpts{
			Name: "trivet_node_port_forward_connections_open", Help: "Port-forward connections currently open.",
		}),
		outcomes: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "trivet_node_port_forward_connections_total", Help: "Port-forward connections by outcome (connected, denied, failed).",
		}, []string{"outcome"}),
	}
	for _, outcome := range []string{outcomeConnected, outcomeDenied, outcomeFailed} {
		s.outcomes.WithLabelValues(outcome)
	}
	cfg.Registry.MustRegister(s.open, s.outcomes)
	return s
}

// Serve connects st to its pod and copies data until either side closes or ctx is
// done. It takes ownership of st.
func (s *Server) Serve(ctx context.Context, st *carrier.Stream) {
	err := s.serve(ctx, st)
	if err == nil {
		return
	}
	if errs.Code(err) == codes.PermissionDenied {
		s.outcomes.WithLabelValues(outcomeDenied).Inc()
	} else if !st.Request().GetPodPort().GetDryRun() {
		s.outcomes.WithLabelValues(outcomeFailed).Inc()
	}
	s.cfg.Logger.Debug("rejected port-forward connection", "user", st.Peer().ID.String(), "err", err)
	st.Reset(err)
}

// serve returns an error only if it has not accepted st.
func (s *Server) serve(ctx context.Context, st *carrier.Stream) error {
	req := st.Request().GetPodPort()
	pod, err := s.authorize(req, st.Peer().ID)
	if err != nil {
		return err
	}
	user := pki.Attributes(st.Peer().TLS.PeerCertificates[0])
	release, err := s.leases.acquire(access{st.Peer().ID.String(), user, pod.Namespace, pod.Workload}, st, time.Now())
	if err != nil {
		return err
	}
	defer release()
	to, err := resolveTarget(pod, req.GetPort())
	if err != nil {
		return err
	}
	defer to.close()
	if req.GetDryRun() {
		if err := to.checkListener(); err != nil {
			return err
		}
		st.Accept()
		return st.Close()
	}
	conn, err := to.dial(ctx)
	if err != nil {
		return err
	}
	to.close() // saves a descriptor per connection
	s.outcomes.WithLabelValues(outcomeConnected).Inc()
	s.open.Inc()
	defer s.open.Dec()
	_ = carrier.Splice(ctx, st, conn) // both peers see the failure
	return nil
}

// authorize returns the pod that req lets client connect to.
func (s *Server) authorize(req *carrierv1.PodPort, client pki.ID) (*workload.Pod, error) {
	g, err := ticket.VerifyPodGrant(s.cfg.GrantKeys(), req.GetGrant(), time.Now())
	switch {
	case err != nil:
		return nil, errs.New(codes.PermissionDenied, carrier.ReasonGrant, "invalid pod grant: %w", err)
	case g.Client != client.String() || g.Node != s.cfg.Node:
		return nil, errs.New(codes.PermissionDenied, carrier.ReasonGrant, "pod grant was issued to %s for node %s", g.Client, g.Node)
	case !slices.Contains(g.Ports, req.GetPort()):
		return nil, errs.New(codes.PermissionDenied, carrier.ReasonGrant, "pod grant does not include port %q", req.GetPort())
	}
	pod := s.cfg.Workloads().Pod(g.Namespace, g.Workload, g.PodUID)
	if pod == nil {
		return nil, errs.New(codes.NotFound, reasonNoPod, "the pod is no longer on node %s", s.cfg.Node)
	}
	return pod, nil
}
