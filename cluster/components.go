//go:build linux

package cluster

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"time"

	"trivet/cluster/audit"
	"trivet/cluster/auth/identity"
	"trivet/cluster/backup"
	"trivet/cluster/consensus/deathwatch"
	"trivet/cluster/consensus/engine"
	"trivet/cluster/consensus/integrity"
	"trivet/cluster/consensus/membership"
	"trivet/cluster/consensus/peers"
	"trivet/cluster/consensus/replica"
	"trivet/cluster/doctor"
	"trivet/cluster/listener"
	"trivet/cluster/presence"
	"trivet/cluster/serverhealth"
	"trivet/fsm"
	"trivet/internal/auth/provision"
	"trivet/internal/health"
	"trivet/internal/limit"
	"trivet/internal/log/logqueue"
	"trivet/internal/rpc/dialer"
	"trivet/internal/timing/tick"
)

// open binds the ports and opens the data directory. On error it leaves nothing open.
func (s *Server) open(peerTLS *tls.Config) (gate *membership.RaftGate, err error) {
	cfg := s.cfg
	s.machine = fsm.New(fsm.Options{})
	s.denyList = identity.DenyList{Root: s.machine.Root}
	s.verifier = &identity.Verifier{Root: s.machine.Root, Source: cfg.Source}
	if err := cfg.Source.LoadRevocations(cfg.DataDir); err != nil {
		return nil, err
	}
	s.ports, err = listener.Open(listener.Config{
		Main: cfg.Listen, Listener: cfg.Listener, Upstream: cfg.Upstream.Listen, Admin: cfg.Admin,
		Source: cfg.Source, Limits: cfg.CallLimits, VerifyServer: s.denyList.Verify, Logger: s.log,
		HasGrant: s.hasGrant, CheckRevoked: s.verifier.Check, Monitor: limit.NewMonitor(cfg.Usage),
	})
	if err != nil {
		return nil, err
	}
	s.pool = peers.NewPool(peerTLS)
	defer func() {
		if err != nil {
			err = errors.Join(err, s.ports.Close(), s.pool.Close())
		}
	}()

	ring, err := identity.LoadKeyring(cfg.DataDir, cfg.Keyring, cfg.Source.Dir())
	if err != nil {
		return nil, err
	}
	s.sealer = identity.NewSealer(ring, cfg.DataDir, s.machine.Root, s.log)
	if err := removeTempFiles(cfg.DataDir); err != nil {
		return nil, err
	}
	s.auditOutput, err = audit.OpenOutput(logqueue.For(cfg.AuditLog), cfg.DataDir, s.log)
	if err != nil {
		return nil, err
	}
	s.audit = audit.New(s.auditOutput, cfg.Name)
	gate = &membership.RaftGate{
		StreamLayer: peers.NewStreamLayer(s.ports.Mux.ALPN(peers.ALPNRaft), peerTLS, peers.LostAfter*time.Duration(max(cfg.Multiplier, 1))),
		Advertise:   cfg.Advertise,
	}
	s.replica, err = replica.Open(replica.Config{
		BootID:            s.local.BootID,
		DataDir:           cfg.DataDir,
		Advertise:         cfg.Advertise,
		Cluster:           s.local.Identity.Cluster,
		Machine:           s.machine,
		Stream:            gate,
		Multiplier:        cfg.Multiplier,
		SnapshotThreshold: cfg.SnapshotThreshold,
		SnapshotInterval:  cfg.SnapshotInterval,
		TrailingLogs:      cfg.TrailingLogs,
		NoSync:            cfg.NoSync,
		Logger:            s.log,
		QueryTerm: func(ctx context.Context, v replica.Voter) (uint64, error) {
			return s.pool.ConfirmTerm(ctx, v.ID, v.Address)
		},
		ProbeSuccessor: func(ctx context.Context, v replica.Voter) error { return s.pool.ProbeSuccessor(ctx, v.ID, v.Address) },
	})
	return gate, err
}

// removeTempFiles deletes the remains of restores and atomic writes that a crash
// interrupted.
func removeTempFiles(dir string) error {
	for _, pattern := range []string{backup.TempPattern, "*.tmp", "*.tmp-*"} {
		paths, err := filepath.Glob(filepath.Join(dir, pattern))
		if err != nil {
			return err
		}
		for _, path := range paths {
			if err := os.Remove(path); err != nil {
				return fmt.Errorf("clean data directory: %w", err)
			}
		}
	}
	return nil
}

// wireCluster builds the components that make the replica part of a cluster.
func (s *Server) wireCluster(gate *membership.RaftGate, peerTLS *tls.Config) {
	cfg := s.cfg
	s.registry, s.view = presence.NewRegistry(), presence.NewView()
	s.dir = membership.NewDirectory(s.replica, s.machine.Root, s.pool)
	s.monitor = s.newMonitor()
	discovery := membership.DiscoveryConfig{
		Local: s.local, Peers: cfg.Peers, Join: cfg.Join, DataDir: cfg.DataDir,
		Raft: s.replica, Gate: gate, Directory: s.dir, Logger: s.log,
		SealKeys:    func() []string { return s.sealer.Ring().IDs() },
		Ready:       func() error { return s.health.Ready() },
		ReplaceLost: cfg.ReplaceLost, UnreachableLeader: s.monitor.UnreachableLeader,
	}
	if in := cfg.installation(); in != nil {
		discovery.AllowBootstrap = in.AllowBootstrap
	}
	s.discovery = membership.NewDiscovery(discovery)
	voters := integrity.Client{Directory: s.dir, Replica: s.replica}
	s.integrity = integrity.New(integrity.Config{
		Self: s.ID(), History: s.machine, Peers: voters, Repair: voters.ReplaceState, Interval: cfg.DigestInterval, Logger: s.log,
		Forked: func() bool { return s.replica.Halted().IsFork() },
		Leader: func() string {
			id, _ := s.replica.Leader()
			return id
		},
	})
	s.engine = engine.New(engine.Config{
		Replica: integrity.Gate{Replica: s.replica, Monitor: s.integrity}, Machine: s.machine, Peers: s.pool,
		BootID: s.local.BootID, Secrets: s.sealer, Members: s.dir.CommandVersions, Audit: s.audit, Halted: s.replica.Halted,
		AuditFull: s.auditOutput.IsFull, CutOff: s.monitor.IsCutOff, RequireGrant: s.requireGrant, Replayed: s.replica.Replayed,
		DiskFull: func() bool { return s.dir.NeedsFullDisk(s.replica.DiskCondition().Full) },
	})
	registrar := &membership.Registrar{Local: s.local, Raft: s.replica, Store: s.engine, Logger: s.log}
	listBundles := func() ([]string, error) { return s.bundles.List() }
	s.membership = membership.NewManager(s.replica, membership.NewServers(s.dir, registrar, listBundles), s.log)
	var founders []string
	for _, peer := range cfg.Peers {
		founders = append(founders, peer.Name)
	}
	s.leader = newLeaderRunner(leaderConfig{
		Supersede: cfg.installation() != nil, // AllowBootstrap rules out an accidental new cluster
		HasServed: s.hasServed(), ReissuedAt: provision.ReadReissued(cfg.Source.Dir(), founders),
		Server: s.local.Identity, Raft: s.replica, Machine: s.machine, Engine: s.engine, View: s.view, Limits: cfg.Limits, Logger: s.log,
	})
	s.watch = deathwatch.New(deathwatch.Config{
		Self: s.ID(), Raft: s.replica, Exchange: s.pool.ExchangeEvidence, Logger: s.log,
		MayLead: func() bool { return s.monitor.Decide().Campaign },
		Dial: func(ctx context.Context, address string) (net.Conn, error) {
			return peers.DialWatch(ctx, address, peerTLS)
		},
	})
	s.backup = &backup.Service{
		Server: s.local.Identity, Version: cfg.Version, DataDir: cfg.DataDir,
		Machine: s.machine, Core: s.engine, CheckRevoked: identity.CheckRevoked, Logger: s.log,
		VerifyKeys: func(saved *fsm.Root) error { return s.sealer.VerifySnapshot(saved, cfg.Source.Credentials().RootPEM()) },
	}
	s.wireChecks()

	watchers := s.ports.Mux.ALPN(peers.ALPNWatch)
	s.tasks = append(s.tasks,
		s.discovery.Run, s.integrity.Run, registrar.Run, s.membership.Run,
		s.leader.Run, s.leader.RestartAfterRestores, s.watchMembers, s.trimAudit,
		func(context.Context) { deathwatch.Accept(watchers, s.ID(), s.local.BootID) },
		func(ctx context.Context) { s.registry.Mirror(ctx, s.view, s.ID(), s.local.BootID) },
	)
	s.tasks = append(s.tasks, s.monitor.Tasks()...)
	if in := cfg.installation(); in != nil {
		s.health.Require(in.Check)
		s.tasks = append(s.tasks, func(ctx context.Context) {
			in.Run(ctx, func() string { return s.machine.Root().Meta().GetClusterId() })
		})
	}
	if cfg.Level != nil {
		s.tasks = append(s.tasks, func(ctx context.Context) { doctor.SyncLogLevel(ctx, s.machine, cfg.Level, s.log) })
	}
}

func (s *Server) wireChecks() {
	s.health = &serverhealth.Checker{Stopping: s.stopping, Decide: s.monitor.Decide}
	s.health.Require(s.discovery.Check)
	s.health.Add(
		s.checkLog,
		s.skipIfHalted(s.monitor.CheckLeader),
		s.monitor.CheckElections,
		s.checkDNS,
		s.skipIfHalted(func() health.Check { return serverhealth.CheckCatchUp(s.engine.CaughtUp()) }),
		s.checkDisk,
		s.ports.CheckCapacity,
		s.checkLogging,
		s.checkSupervision,
		func() health.Check { return serverhealth.CheckClock(s.dir) },
		func() health.Check {
			return serverhealth.CheckLatency(s.dir.RTTs(), s.replica.ElectionTimeout(), max(s.cfg.Multiplier, 1))
		},
		s.skipIfHalted(s.integrity.Check),
	)
	s.health.Require(func() health.Check {
		creds := s.cfg.Source.Credentials()
		return serverhealth.CheckCertificate(creds.NotBefore, creds.NotAfter)
	})
	s.health.Require(func() health.Check { return s.sealer.Check(s.discovery.SealKeyMismatches()) })
}

// watchMembers feeds the Raft configuration to the components that track members.
func (s *Server) watchMembers(ctx context.Context) {
	follower := peers.NewFollower(s.pool, s.view, s.engine.NoteCommit, s.log)
	defer follower.Wait()
	defer s.watch.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel() // or a panic would wait forever
	s.dir.Run(ctx, func(ctx context.Context, members []replica.Member) {
		var others []peers.Target
		var voters []deathwatch.Server
		for _, m := range members {
			if m.ID != s.ID() {
				others = append(others, peers.Target{ID: m.ID, Address: m.Address})
			}
			if m.Voter {
				voters = append(voters, deathwatch.Server{ID: m.ID, Address: m.Address})
			}
		}
		follower.Reconcile(ctx, others)
		s.watch.Reconcile(ctx, voters)
		s.discovery.DetectRemoval(members)
	})
}

// checkLog is critical if this server cannot apply or compact the log.
func (s *Server) checkLog() health.Check {
	c := health.Check{Name: serverhealth.LogCheck, Level: health.Critical}
	switch halt, bug := s.replica.Halted(), s.replica.SnapshotPanic(); {
	case halt.IsFork():
		c.Name, c.Message, c.Hint = serverhealth.HistoryCheck, halt.Error(), serverhealth.RepairFork
	case halt.NeedsUpgrade():
		c.Message, c.Hint = halt.Error(), "install the newer version again: once all servers have run it, none can go back"
	case halt != nil:
		c.Message, c.Hint = halt.Error(), fmt.Sprintf("%.200s; %s", halt.Cause, serverhealth.RepairLog)
	case bug != nil:
		c.Name = "compaction"
		c.Message = fmt.Sprintf("cannot write a snapshot, so the log keeps growing: %.200s", bug)
		c.Hint = "this is a bug in trivet; report it with the stack in the server's log"
	default:
		c.Level, c.Message = health.OK, "applies the committed entries"
	}
	return c
}

// skipIfHalted wraps a check that a halt would fail with misleading advice.
func (s *Server) skipIfHalted(check func() health.Check) func() health.Check {
	return func() health.Check {
		c := check()
		if s.replica.Halted() != nil {
			return health.Check{Name: c.Name, Level: health.OK, Skipped: true, Message: "not checked while the log is not applied"}
		}
		return c
	}
}

// checkDisk reads the log store's latest probe and does no I/O, so a stalled disk cannot block it.
func (s *Server) checkDisk() health.Check {
	problems := s.replica.DiskProblems()
	if len(problems) == 0 {
		stats := s.replica.DiskStats()
		message := fmt.Sprintf("%d MiB of %d MiB free", stats.FreeBytes>>20, stats.TotalBytes>>20)
		return health.Check{Name: "disk", Level: health.OK, Message: message}
	}
	c := serverhealth.Merge(problems)
	if stats := s.replica.DiskStats(); (health.Disk{Free: stats.FreeBytes, Total: stats.TotalBytes}).IsNearlyFull() {
		c.Message += "; " + s.describeUsage()
	}
	return c
}

// checkLogging warns while the log's reader does not keep up, and is critical once that costs writes.
func (s *Server) checkLogging() health.Check {
	c := health.Check{Name: "logging", Level: health.OK, Message: "the log is being read"}
	switch problem := logqueue.Stderr.Problem(); {
	case s.auditOutput.IsFull():
		c.Level, c.Message = health.Critical, "too many audit events wait for the log's reader, so the server refuses most changes"
	case problem != "":
		c.Level, c.Message = health.Warning, problem
	default:
		return c
	}
	c.Hint = "repair whatever reads the server's standard error, such as journald or the container runtime"
	return c
}

func (s *Server) trimAudit(ctx context.Context) {
	for tick.Wait(ctx, time.Second) == nil {
		s.auditOutput.Trim()
	}
}

func (s *Server) checkDNS() health.Check {
	var others []string
	for _, m := range s.replica.Others() {
		others = append(others, m.Address)
	}
	return serverhealth.CheckDNS(others, dialer.LookupError)
}
