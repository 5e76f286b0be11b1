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
	"trivet/cluster/health"
	"trivet/cluster/listener"
	"trivet/cluster/presence"
	"trivet/fsm"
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
	s.link = &health.Link{Raft: s.replica, Probe: func(ctx context.Context, id, address string) error {
		_, err := s.pool.ConfirmTerm(ctx, id, address)
		return err
	}}
	discovery := membership.DiscoveryConfig{
		Local: s.local, Peers: cfg.Peers, Join: cfg.Join, DataDir: cfg.DataDir,
		Raft: s.replica, Gate: gate, Directory: s.dir, Logger: s.log,
		SealKeys:    func() []string { return s.sealer.Ring().IDs() },
		Ready:       func() error { return s.health.Ready() },
		ReplaceLost: cfg.ReplaceLost, BlockedLeader: s.link.BlockedLeader,
	}
	if in := cfg.installation(); in != nil {
		discovery.AllowBootstrap = in.AllowBootstrap
	}
	s.discovery = membership.NewDiscovery(discovery)
	voters := integrity.Client{Directory: s.dir, Replica: s.replica}
	s.monitor = integrity.New(integrity.Config{
		Self: s.ID(), History: s.machine, Peers: voters, Repair: voters.ReplaceState, Interval: cfg.DigestInterval, Logger: s.log,
		IsLeader: s.replica.IsLeader, StepDown: func() error { return s.replica.TransferLeadership("", "") },
	})
	s.engine = engine.New(engine.Config{
		Replica: integrity.Gate{Replica: s.replica, Monitor: s.monitor}, Machine: s.machine, Peers: s.pool,
		BootID: s.local.BootID, Secrets: s.sealer, Members: s.dir.CommandVersions, Audit: s.audit, Halted: s.replica.Halted,
		AuditFull: s.auditOutput.IsFull, CutOff: s.link.IsCutOff, RequireGrant: s.requireGrant, Replayed: s.replica.Replayed,
		DiskFull: func() bool { return s.dir.NeedsFullDisk(s.replica.DiskFull()) },
	})
	registrar := &membership.Registrar{Local: s.local, Raft: s.replica, Store: s.engine, Logger: s.log}
	listBundles := func() ([]string, error) { return s.bundles.List() }
	s.membership = membership.NewManager(s.replica, membership.NewServers(s.dir, registrar, listBundles), s.log)
	s.link.ReachesQuorum = s.membership.ReachesQuorum
	s.leader = newLeaderRunner(leaderConfig{
		Supersede: cfg.installation() != nil, // AllowBootstrap rules out an accidental new cluster
		Server:    s.local.Identity, Raft: s.replica, Machine: s.machine, Engine: s.engine, View: s.view, Limits: cfg.Limits, Logger: s.log,
	})
	s.wireProgress()
	s.fitness = &health.Fitness{
		Raft: s.replica, DiskProblem: s.describeDiskProblem, Clocks: s.dir, Diverged: s.monitor.Diverged,
		Halted: func() bool { return s.replica.Halted() != nil || s.progress.IsSuspect() }, Reachable: s.dir.IsReachable, Logger: s.log,
	}
	s.watch = deathwatch.New(deathwatch.Config{
		Self: s.ID(), Raft: s.replica, Exchange: s.pool.ExchangeEvidence, MayLead: s.fitness.MayLead, Logger: s.log,
		Dial: func(ctx context.Context, address string) (net.Conn, error) {
			return peers.DialWatch(ctx, address, peerTLS)
		},
	})
	s.backup = &backup.Service{
		Server: s.local.Identity, Version: cfg.Version, DataDir: cfg.DataDir,
		Machine: s.machine, Raft: s.replica, Reader: s.engine, Router: s.dir, OnRestore: s.leader.Restart, Logger: s.log,
		VerifyKeys: func(saved *fsm.Root) error { return s.sealer.VerifySnapshot(saved, cfg.Source.Credentials().RootPEM()) },
	}
	s.health = health.NewChecker(s.stopping,
		s.discovery.Check,
		s.checkLog,
		s.skipIfHalted(s.link.CheckLeader),
		s.link.CheckElections,
		s.checkDNS,
		s.skipIfHalted(func() health.Check { return health.CheckCatchUp(s.engine.CaughtUp()) }),
		s.checkDisk,
		s.checkLogging,
		s.checkRollback,
		s.checkSupervision,
		func() health.Check {
			creds := cfg.Source.Credentials()
			return health.CheckCertificate(creds.NotBefore, creds.NotAfter)
		},
		func() health.Check { return health.CheckClock(s.dir) },
		func() health.Check {
			return health.CheckLatency(s.dir.RTTs(), s.replica.ElectionTimeout(), max(cfg.Multiplier, 1))
		},
		s.monitor.Check,
		func() health.Check { return s.sealer.Check(s.discovery.SealKeyMismatches()) },
	)

	watchers := s.ports.Mux.ALPN(peers.ALPNWatch)
	s.tasks = append(s.tasks,
		s.discovery.Run, s.monitor.Run, registrar.Run, s.membership.Run,
		s.leader.Run, s.fitness.Run, s.link.Run, s.watchMembers, s.trimAudit,
		func(context.Context) { deathwatch.Accept(watchers, s.ID(), s.local.BootID) },
		func(ctx context.Context) { s.registry.Mirror(ctx, s.view, s.ID(), s.local.BootID) },
		func(ctx context.Context) { health.WatchIsolation(ctx, s.link, s.ports.DisconnectAll, s.log) },
	)
	if in := cfg.installation(); in != nil {
		s.health.Add(in.Check)
		s.tasks = append(s.tasks, func(ctx context.Context) {
			in.Run(ctx, func() string { return s.machine.Root().Meta().GetClusterId() })
		})
	}
	if cfg.Level != nil {
		s.tasks = append(s.tasks, func(ctx context.Context) { doctor.SyncLogLevel(ctx, s.machine, cfg.Level, s.log) })
	}
}

// watchMembers feeds the Raft configuration to the components that track members.
func (s *Server) watchMembers(ctx context.Context) {
	follower := peers.NewFollower(s.pool, s.view, s.log)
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

// checkLog is critical if a bug keeps this server from applying or compacting the log.
func (s *Server) checkLog() health.Check {
	c := health.Check{Name: health.LogCheck, Level: health.Critical}
	switch halt, bug := s.replica.Halted(), s.replica.SnapshotPanic(); {
	case halt != nil:
		c.Message, c.Hint = halt.Error(), fmt.Sprintf("%.200s; %s", halt.Cause, health.RepairLog)
	case bug != nil:
		c.Name, c.StaysReady = "compaction", true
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

// checkDisk is critical for a full or hung disk and warns about other problems. It reads the log
// store's latest samples and does no I/O, so a hung disk cannot block it.
func (s *Server) checkDisk() health.Check {
	stats := s.replica.DiskStats()
	message := fmt.Sprintf("%d MiB of %d MiB free", stats.FreeBytes>>20, stats.TotalBytes>>20)
	c := health.Check{Name: "disk", Level: health.OK, Message: message}
	// Operators need a server that still writes to its reserve for the repair.
	c.StaysReady = true
	for i, p := range s.replica.DiskProblems() {
		if i == 0 {
			c.Level, c.Message, c.Hint = health.Warning, p.Message, p.Hint
		} else {
			c.Message += "; " + p.Message
		}
		if p.Full || p.Hung || p.Failed {
			c.Level = health.Critical
		}
		c.StaysReady = c.StaysReady && !p.Hung && !p.Failed
	}
	return c
}

// checkLogging warns while the log's reader does not keep up, and is critical once that costs writes.
func (s *Server) checkLogging() health.Check {
	c := health.Check{Name: "logging", Level: health.OK, Message: "the log is being read", StaysReady: true}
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

// rollbackNotice is how long a rolled-back disk is reported. The leader repairs its log at once.
const rollbackNotice = time.Hour

// checkRollback warns if this server, as the leader, saw another return with an old copy of its disk.
func (s *Server) checkRollback() health.Check {
	c := health.Check{Name: "rollback", Level: health.OK, Message: "no follower has lost acknowledged writes"}
	if r := s.replica.LastRollback(); r != nil && time.Since(r.Time) < rollbackNotice {
		c.Level = health.Warning
		c.Message = fmt.Sprintf("the server at %s returned with an old copy of its disk: "+
			"its log ended at entry %d, but it had acknowledged %d",
			r.Address, r.Last, r.Acknowledged)
		c.Hint = "the leader resends the entries, but without a leader writes could have been lost; " +
			"never restore one server's disk, replace the server instead"
	}
	return c
}

// describeDiskProblem returns the first problem of the log's disk that makes this server unfit to lead, or "".
func (s *Server) describeDiskProblem() string {
	for _, p := range s.replica.DiskProblems() {
		// A shortage of CPU or shared storage slows all servers alike, and passing the leadership
		// around would only add to it. So slowness counts only as it nears the election timeout.
		if !p.Slow || p.Mean > s.replica.ElectionTimeout()/2 || s.replica.DiskStalled() {
			return p.Message
		}
	}
	return ""
}

func (s *Server) checkDNS() health.Check {
	var others []string
	for _, m := range s.replica.Others() {
		others = append(others, m.Address)
	}
	return health.CheckDNS(others, dialer.LookupError)
}
