//go:build linux

package cluster

import (
	"context"
	"math"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"google.golang.org/grpc"

	"trivet/cluster/api/carrierapi"
	"trivet/cluster/api/moduleapi"
	"trivet/cluster/api/nodeapi"
	"trivet/cluster/api/operatorapi"
	"trivet/cluster/api/peerapi"
	"trivet/cluster/api/sessionapi"
	"trivet/cluster/auth/grants"
	"trivet/cluster/auth/identity"
	"trivet/cluster/auth/roles"
	"trivet/cluster/backup"
	"trivet/cluster/consensus/integrity"
	"trivet/cluster/consensus/membership"
	"trivet/cluster/dns"
	"trivet/cluster/doctor"
	"trivet/cluster/kubernetes/feed"
	"trivet/cluster/listener"
	"trivet/cluster/relay"
	"trivet/cluster/sessions"
	"trivet/cluster/upstream/telepresence"
	"trivet/cluster/upstream/telepresence/rendezvous"
	"trivet/fsm"
	"trivet/internal/runtime/panics/panicmetric"
	"trivet/proto/telepresence/managersvc"
	"trivet/proto/trivet/carrier/v1/carriersvc"
	"trivet/proto/trivet/module/v1/modulesvc"
	"trivet/proto/trivet/node/v1/nodesvc"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/proto/trivet/peer/v1/peersvc"
	"trivet/proto/trivet/process/v1/processsvc"
	"trivet/proto/trivet/session/v1/sessionsvc"
	"trivet/tunnel/upstream"
)

// services holds the request-serving components while they are wired together.
type services struct {
	guard     *roles.Guard
	admin     *membership.Admin
	access    *grants.Authorizer
	exchange  *rendezvous.Exchange
	outbound  *upstream.Dialer
	dns       *dns.Broker
	sessions  *sessions.Service
	manager   *telepresence.Service
	modules   *moduleapi.Service
	diagnosis *doctor.Service
	placement *doctor.Kubernetes
	feeds     *feed.Client
	metrics   *prometheus.Registry
}

// wireServices builds the relay, the gRPC services and the metrics, and attaches
// them to the ports.
func (s *Server) wireServices() (err error) {
	cfg := s.cfg
	svc := &services{
		guard: &roles.Guard{
			Denied: s.denyList.Lookup, Revoked: s.verifier.Check, Source: cfg.Source, Connections: s.ports.Mux,
			Logger: s.log, Audit: s.audit,
		},
		admin:    membership.NewAdmin(s.discovery, s.membership),
		outbound: &upstream.Dialer{MaxOpen: math.MaxInt64}, // the listener watches the descriptors
		dns:      dns.NewBroker(),
		metrics:  prometheus.NewRegistry(),
	}
	authority := identity.Config{
		Core: s.engine, Sealer: s.sealer, Source: cfg.Source, DataDir: cfg.DataDir, Issuing: cfg.Issuing,
		ServerCertificates: s.fetchServerCertificates, StageSealKey: s.stageSealKey, Audit: s.audit,
		Advertise: cfg.Advertise, IsLeader: s.replica.IsLeader, Logger: s.log.With("component", "identity"),
		VerifyClock: s.verifyClock, Expel: svc.admin.Expel,
	}
	if in := cfg.installation(); in != nil {
		authority.HasRootKey, authority.AuthenticateNode = true, in.AuthenticateNode
	}
	s.authority, err = identity.New(authority)
	if err != nil {
		return err
	}
	s.wireRepair()
	s.wireAccess(svc)
	if err := s.wireCatalog(svc); err != nil {
		return err
	}
	svc.modules, err = s.newModuleServices(svc.access)
	if err != nil {
		return err
	}
	svc.exchange = rendezvous.New(rendezvous.Config{
		Self: s.ID(), Registry: s.registry, View: s.view, Peers: rendezvous.WirePeers{Directory: s.dir},
		Stopping: s.stopping, Logger: s.log,
	})
	svc.sessions = sessions.New(sessions.Config{
		Core:        s.engine,
		Catalog:     s.catalog,
		Access:      svc.access,
		Environment: s.sealer.InterceptEnvironment,
		APIPort:     cfg.APIPort,
		Logger:      s.log,
	})
	svc.manager = telepresence.New(telepresence.Config{
		Catalog: s.catalog, Access: svc.access, NodeConnected: s.isNodeConnected,
		Core: s.engine, Registry: s.registry, View: s.view, Exchange: svc.exchange, Outbound: svc.outbound,
		Sessions: svc.sessions, ContainerEnvironments: s.sealer.ContainerEnvironments,
		Digest: s.sealer.Digest, Endpoint: s.managerEndpoint(),
		APIServer: s.findAPIService(),
		Names:     dns.Router{Broker: svc.dns, Self: s.ID(), Locate: s.view.Servers, Client: s.dir.ClientOf},
		Resolver:  dns.NewResolver(cfg.DNS), EndedByPeer: s.endedByPeer, Stopping: s.stopping, Logger: s.log,
	})
	s.relay = relay.New(relay.Config{
		Self: s.ID(), Keys: s.sealer.Tickets, Registry: s.registry, LocateNode: s.relaysOfNode, Denied: s.denyList.Contains,
		Admit: s.ports.AdmitRelay, Logger: s.log.With("component", "relay"),
	})
	svc.diagnosis = doctor.New(doctor.Config{
		Raft: s.replica, Root: s.machine.Root, KnowsState: s.engine.KnowsState, Health: s.health, Source: cfg.Source,
		Info: s.discovery.Info, Name: s.dir.Name, Dial: s.pool.Client, NodeConnected: s.isNodeConnected,
		NonMembers: s.dir.ListNonMembers, Catalog: s.catalog, Kubernetes: svc.placement,
	})
	s.ports.Mux.HandleRelay(s.relay.Serve)
	s.ports.Register(s.handlers(svc))

	svc.metrics.MustRegister(
		collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}), s.replica.Collector(),
		s.leader.system.Collector("trivet"), collector(func(e emitter) {
			s.collectRaft(e)
			s.collectState(e)
			s.collectServer(e)
			s.collectRelay(e)
			s.collectAdmission(e, svc)
			s.collectTelepresence(e, svc)
			collectFindings(e, svc)
		}),
	)
	svc.metrics.MustRegister(panicmetric.New("trivet"))
	s.wireBackups(svc)
	evictor := identity.Evictor{
		Core: s.engine, CloseStreams: svc.guard.CloseStreams, CloseRelayed: s.relay.Disconnect, SelectConns: s.ports.Mux.Select,
		CountChains: s.ports.Mux.CountChains,
		Verifier:    s.verifier, CaughtUp: s.engine.CaughtUp, Logger: s.log,
	}
	s.tasks = append(s.tasks, s.authority.Run, evictor.Run,
		s.sweepBundles, svc.diagnosis.Run, svc.manager.Run)
	return nil
}

// wireBackups sets up scheduled snapshots.
func (s *Server) wireBackups(svc *services) {
	scheduler := backup.NewScheduler(s.backup, s.cfg.Backups)
	s.scheduler = scheduler
	svc.metrics.MustRegister(backupMetrics(scheduler))
	if s.cfg.Backups.Interval > 0 {
		s.health.Add(scheduler.Check)
		s.tasks = append(s.tasks, func(ctx context.Context) { scheduler.Run(ctx, s.Ready) })
	}
}

// handlers assigns the gRPC services to endpoints.
func (s *Server) handlers(svc *services) listener.Handlers {
	operator := operatorapi.New(operatorapi.Config{
		Name: s.cfg.Name, Version: s.cfg.Version, Core: s.engine, Raft: s.replica, Members: svc.admin, Snapshots: s.backup,
		Health: s.health, Monitor: s.monitor, Authority: s.authority, View: s.view, Stopping: s.stopping,
		Actors: s.fetchActors, Diagnosis: svc.diagnosis, Catalog: s.catalog, Access: svc.access, Audit: s.audit,
	})
	peer := peerapi.New(peerapi.Config{
		Engine:       s.engine,
		Registry:     s.registry,
		Exchange:     svc.exchange,
		Actors:       s.describeActors,
		Info:         s.discovery.Info,
		Hello:        s.discovery.HandleHello,
		HelloRevoked: s.discovery.HandleRevoked,
		Members:      svc.admin,
		Bundles:      s.bundles.List,
		Health:       svc.diagnosis.DescribeLocal,
		WatchCommits: s.engine.WatchCommits,
		Raft:         s.replica,
		Monitor:      s.monitor,
		DeathWatch:   s.watch,
		QueryAgent:   svc.dns.Query,
		StageSealKey: s.sealer.Stage,
		States:       integrity.Source{Replica: s.replica, Machine: s.machine, Monitor: s.integrity},
		Stopping:     s.stopping,
	})
	nodes := nodeapi.New(nodeapi.Config{
		Sessions: svc.sessions, EndedByPeer: s.endedByPeer,
		Core: s.engine, Registry: s.registry, Admit: svc.manager.AdmitClient, Stopping: s.stopping, Logger: s.log,
		Access: svc.access, Catalog: s.catalog, IgnoreWorkloads: s.cfg.Kubernetes != nil, RecordHealth: svc.diagnosis.RecordNode,
		RecordCopy: svc.diagnosis.RecordCopy, NodeConnected: s.isNodeConnected,
		IsUpgraded: func() bool { return s.engine.Version() == fsm.CommandVersion },
	})
	carriers := carrierapi.New(carrierapi.Config{
		Audit:   s.audit,
		Catalog: s.catalog, Access: svc.access, Network: svc.manager.Network,
		Core: s.engine, Keys: s.sealer.Tickets, Relays: s.allRelays, Self: s.ID(), OpenOffer: s.relay.OpenOffer,
		HasLeader:     func() bool { return s.monitor.Decide().RenewLeases },
		UseLastState:  func() bool { return s.monitor.Decide().UseLastState },
		RecheckClient: svc.manager.RecheckClient, NodeConnected: s.isNodeConnected, Stopping: s.stopping,
	})
	clients := sessionapi.New(sessionapi.Config{
		Core: s.engine, Sessions: svc.sessions, Registry: s.registry, Tickets: carriers.SessionTickets,
		NodeConnected: s.isNodeConnected, Stopping: s.stopping,
	})
	registerUpstream := func(g grpc.ServiceRegistrar) {
		managersvc.RegisterManagerServer(g, svc.manager)
		s.moduleAgents.register(g)
	}
	registerEnrollment := func(g grpc.ServiceRegistrar) {
		operatorsvc.RegisterEnrollmentServer(g, &enrollService{authority: s.authority, guard: svc.guard, describe: s.describeCluster})
	}

	h := listener.Handlers{
		Main: func(g grpc.ServiceRegistrar) {
			registerUpstream(g)
			registerEnrollment(g)
			operatorsvc.RegisterOperatorServer(g, operator)
			peersvc.RegisterPeerServer(g, peer)
			sessionsvc.RegisterSessionsServer(g, clients)
			nodesvc.RegisterNodeControlServer(g, nodes)
			carriersvc.RegisterCarriersServer(g, carriers)
			modulesvc.RegisterModulesServer(g, svc.modules)
			processsvc.RegisterProcessesServer(g, s.moduleAgents.processes)
		},
		Upstream: registerUpstream,
		Enroll:   registerEnrollment,
		Metrics:  newRPCMetrics(svc.metrics),
		Guard:    svc.guard,
		Access:   svc.access,
		Gate:     listener.Gate{s.discovery.Err, s.integrity.Err, s.checkRecovered},
		Revision: func() uint64 { return s.machine.Root().Revision() },
		Ready:    s.health.Ready,
		Members:  s.describeMembers,
		Nodes:    func() int { return s.machine.Root().Len(fsm.TableNodes) },
		Gatherer: svc.metrics,

		AdmitUser:     s.admitUser,
		AdmitCall:     s.admitOperator,
		AccessHeaders: s.describeAccess,
		RefuseCopy:    nodes.RefuseCopy,
	}
	if c := s.cfg.Upstream.confinement(); c != nil {
		h.UpstreamGuard = s.newUpstreamGuard(svc)
		s.log.Warn("upstream port accepts unauthenticated peers", "listen", s.ports.Upstream.Addr().String(),
			"clients", c.Clients, "agents", c.Agents, "modules", c.Modules, "namespaces", c.Namespaces)
	}
	return h
}

// endedByPeer reports whether a stream that just ended was closed by the peer, and not
// by this server's shutdown or shedding of connections.
func (s *Server) endedByPeer() bool {
	select {
	case <-s.stopping:
		return false
	default:
		return !s.ports.Disconnecting()
	}
}

// allRelays lists every server as a relay, this one first.
func (s *Server) allRelays() ([]carrierapi.Relay, error) {
	relays := []carrierapi.Relay{{ID: s.ID(), Address: s.cfg.Advertise}}
	for _, m := range s.replica.Others() {
		relays = append(relays, carrierapi.Relay{ID: m.ID, Address: m.Address})
	}
	return relays, nil
}

// relaysOfNode lists the servers whose relays can reach node.
func (s *Server) relaysOfNode(node string) []relay.Server {
	var servers []relay.Server
	for _, id := range s.view.Servers(relay.PresenceID(node)) {
		if address := s.dir.Address(id); address != "" {
			servers = append(servers, relay.Server{ID: id, Address: address})
		}
	}
	return servers
}
