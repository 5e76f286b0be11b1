//go:build linux

package cluster

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/google/uuid"

	"trivet/cluster/audit"
	"trivet/cluster/auth/grants"
	"trivet/cluster/auth/identity"
	"trivet/cluster/backup"
	"trivet/cluster/blobs"
	"trivet/cluster/catalog"
	"trivet/cluster/consensus/deathwatch"
	"trivet/cluster/consensus/engine"
	"trivet/cluster/consensus/integrity"
	"trivet/cluster/consensus/membership"
	"trivet/cluster/consensus/peers"
	"trivet/cluster/consensus/replica"
	"trivet/cluster/kubernetes/bootstrap"
	"trivet/cluster/listener"
	"trivet/cluster/presence"
	"trivet/cluster/relay"
	"trivet/cluster/serverhealth"
	"trivet/fsm"
	"trivet/internal/auth/pki"
	"trivet/internal/health"
	"trivet/internal/runtime/panics"
)

// abortTimeout bounds shutdown after a fatal replica error or a hang. Raft may wait for a
// write to a stalled disk, and the process must exit regardless.
const abortTimeout = time.Second

// A Server is one running server of the manager.
type Server struct {
	cfg   Config
	log   *slog.Logger
	local membership.Local

	lastHang hang       // of the previous process
	hung     chan error // receives the reason for an exit

	// Set by open.
	audit       *audit.Log
	auditOutput *audit.Output
	machine     *fsm.Machine
	denyList    identity.DenyList
	verifier    *identity.Verifier
	ports       *listener.Ports
	sealer      *identity.Sealer
	pool        *peers.Pool
	replica     *replica.Replica

	// Set by wireCluster.
	registry   *presence.Registry
	view       *presence.View
	dir        *membership.Directory
	discovery  *membership.Discovery
	integrity  *integrity.Monitor
	engine     *engine.Engine
	membership *membership.Manager
	leader     *leaderRunner
	monitor    *serverhealth.Monitor
	watch      *deathwatch.Watch
	backup     *backup.Service
	health     *serverhealth.Checker

	// Set by wireServices.
	authority    *identity.Authority
	denials      *bootstrap.Denials // nil outside Kubernetes
	access       *grants.Authorizer
	catalog      catalog.Catalog
	relay        *relay.Relay
	bundles      *blobs.Store
	scheduler    *backup.Scheduler
	moduleAgents moduleAgents

	tasks     []func(context.Context) // background loops; each starts again after a panic
	wg        sync.WaitGroup          // running tasks
	cancel    context.CancelFunc      // stops the tasks
	stopping  chan struct{}           // closed when shutdown begins
	closeOnce sync.Once
}

// Start starts a server. It returns once the ports are open and Raft is running,
// without waiting for a leader; see [Server.Ready].
func Start(cfg Config) (*Server, error) {
	cfg = cfg.withDefaults()
	if err := cfg.Validate(); err != nil {
		return nil, fmt.Errorf("server configuration: %w", err)
	}
	s := &Server{cfg: cfg, log: cfg.Logger, stopping: make(chan struct{}), local: membership.Local{
		Identity: cfg.Source.Credentials().ID, Address: cfg.Advertise, BootID: uuid.NewString(), Version: cfg.Version, Started: time.Now(),
		Machine: membership.MachineID(),
	}}
	s.lastHang, s.hung = loadHang(cfg.DataDir), make(chan error, 1)
	peerTLS := pki.ClientConfig(cfg.Source, pki.Policy{ALPN: []string{"h2"}, Roles: []pki.Role{pki.RoleServer}})
	gate, err := s.open(peerTLS)
	if err != nil {
		return nil, err
	}
	s.wireCluster(gate, peerTLS)
	if err := s.wireServices(); err != nil {
		return nil, errors.Join(err, s.release())
	}

	ctx, cancel := context.WithCancel(context.Background())
	unwatch := s.replica.WatchLeader(s.engine.LeaderChanged)
	s.cancel = func() { cancel(); unwatch() }
	s.ports.Serve(ctx)
	for _, task := range s.tasks {
		panics.Go(ctx, &s.wg, task)
	}
	s.log.Info("server started", "name", cfg.Name, "id", s.ID(), "address", cfg.Advertise, "boot", s.local.BootID)
	return s, nil
}

// ID returns the server's Raft ID.
func (s *Server) ID() string { return s.replica.ID() }

// IsLeader reports whether the server is the Raft leader.
func (s *Server) IsLeader() bool { return s.replica.IsLeader() }

// Ready reports whether the server is in contact with a leader and has no critical
// health check.
func (s *Server) Ready() bool { return s.health.Ready() == nil }

// Checks runs the server's health checks.
func (s *Server) Checks() []health.Check { return s.health.Checks() }

// Ports returns the server's listeners, for inspection.
func (s *Server) Ports() *listener.Ports { return s.ports }

// Run blocks until ctx is done or a fatal error occurs, then shuts the server down.
func (s *Server) Run(ctx context.Context) error {
	for {
		var err error
		select {
		case <-ctx.Done():
		case err = <-s.replica.Fatal():
			return errors.Join(err, s.abort())
		case err = <-s.hung:
			if !s.recordHang(err) {
				continue
			}
			return errors.Join(err, s.abort())
		case err = <-s.discovery.Fatal():
		case err = <-s.ports.Done():
			if err != nil {
				err = fmt.Errorf("main port: %w", err)
			}
		}
		if s.monitor.Decide().State == health.Hung {
			return errors.Join(err, s.abort()) // Close would wait for whatever hangs
		}
		return errors.Join(err, s.Close())
	}
}

// Close transfers leadership, drains streams, stops Raft and releases the data
// directory, in that order. Later calls return nil.
func (s *Server) Close() (err error) {
	s.closeOnce.Do(func() {
		if s.IsLeader() {
			s.stepDown()
		}
		close(s.stopping)
		s.drain(s.cfg.DrainTimeout)
		s.cancel()
		err = s.release()
	})
	return err
}

// stepDown transfers the leadership to another server, if the cluster has one.
func (s *Server) stepDown() {
	if len(s.replica.Members()) < 2 {
		return
	}
	if err := s.replica.TransferLeadership("", ""); err != nil {
		s.log.Warn("leadership transfer failed", "err", err)
		return
	}
	s.log.Info("transferred leadership")
}

// abort drops all connections first, so that peers fail over immediately, and
// then closes as much as it can within abortTimeout.
func (s *Server) abort() error {
	done := make(chan error, 1)
	go func() {
		err := s.ports.Mux.Close()
		s.drain(0)
		done <- errors.Join(err, s.Close())
	}()
	select {
	case err := <-done:
		return err
	case <-time.After(abortTimeout):
		return fmt.Errorf("shutdown incomplete after %s", abortTimeout)
	}
}

// drain gives RPCs and relayed streams up to grace to finish.
func (s *Server) drain(grace time.Duration) {
	var wg sync.WaitGroup
	wg.Go(func() { s.relay.Stop(grace) })
	s.ports.Drain(grace)
	wg.Wait()
}

// release closes the components and waits for the tasks, if any were started.
func (s *Server) release() error {
	s.engine.Close()
	err := errors.Join(s.replica.Close(), s.ports.Close(), s.pool.Close())
	s.wg.Wait()
	return errors.Join(err, s.leader.Close())
}
