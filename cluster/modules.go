//go:build linux

package cluster

import (
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"trivet/cluster/api/moduleapi"
	"trivet/cluster/auth/grants"
	"trivet/cluster/blobs"
	"trivet/cluster/consensus/engine"
	"trivet/cluster/consensus/logstore"
	"trivet/cluster/upstream/tricorder"
	"trivet/internal/errs"
	"trivet/internal/health"
	"trivet/internal/module/modbundle"
	"trivet/internal/timing/tick"
	"trivet/proto/tricorder/deployersvc"
	commandv1 "trivet/proto/trivet/command/v1"
	"trivet/proto/trivet/process/v1/processsvc"
)

// bundlesDir is the subdirectory of the data directory that holds module bundles.
const bundlesDir = "bundles"

// bundleSweepInterval is how often unused bundles are deleted.
const bundleSweepInterval = 5 * time.Second

// Tricorder configures the service for upstream Tricorder agents, once [Upstream.Modules] admits them.
type Tricorder struct {
	// Database is the one that the agents write to. If it is nil, they get no modules.
	Database tricorder.Database
	// Namespaces lists the namespaces whose processes the agents report, besides [Upstream.Namespaces].
	Namespaces []string
}

// moduleAgents holds the Tricorder services for agents.
type moduleAgents struct {
	deployer  *tricorder.Service
	processes *tricorder.ProcessService
}

func (m *moduleAgents) register(g grpc.ServiceRegistrar) {
	deployersvc.RegisterModuleDeployerServer(g, m.deployer)
	deployersvc.RegisterProcessCollectorServer(g, m.processes)
}

// newModuleServices opens the bundle store, sets s.moduleAgents and returns the
// public module service.
func (s *Server) newModuleServices(access *grants.Authorizer) (*moduleapi.Service, error) {
	store, err := blobs.Open(filepath.Join(s.cfg.DataDir, bundlesDir))
	if err != nil {
		return nil, err
	}
	store.CheckRoom = s.checkRoom
	replicator := &blobs.Replicator{Self: s.ID(), Store: store, Peers: s.dir}
	s.backup.Bundles = replicator
	bundles := moduleapi.New(moduleapi.Config{
		Core: s.engine, Blobs: replicator, Trust: s.cfg.Trust, Stopping: s.stopping,
		Access: access, Catalog: s.catalog, Builtin: s.cfg.Builtin,
	})
	s.bundles = store
	repairer := &blobs.Repairer{Store: store, Root: s.machine.Root, Peers: s.dir, Logger: s.log}
	s.health.Add(repairer.Check)
	s.tasks = append(s.tasks, repairer.Run)
	configured := moduleapi.NewConfigured(bundles, s.cfg.Modules, s.replica.IsLeader, s.log)
	s.tasks = append(s.tasks, configured.Run)
	if len(s.cfg.Modules) > 0 {
		s.health.Add(configured.Check)
	}
	s.moduleAgents = moduleAgents{
		deployer: tricorder.New(tricorder.Config{
			Core: s.engine, Registry: s.registry, View: s.view, Catalog: s.catalog,
			UpstreamModule: bundles.UpstreamModule, Database: s.cfg.Tricorder.Database, Stopping: s.stopping, Logger: s.log,
		}),
		processes: tricorder.NewProcessService(tricorder.ProcessConfig{
			Core: s.engine, Catalog: s.catalog, Registry: s.registry, View: s.view, UpstreamNamespaces: s.cfg.Tricorder.Namespaces,
			Others: s.processClients, Stopping: s.stopping,
		}),
	}
	return bundles, nil
}

// bundleDiskShare limits the bundles in use to a quarter of a disk, because a backup has them too, and
// the next one is written beside it.
const bundleDiskShare = 4

// checkRoom returns an error if a bundle of the given size would take space that the log or the backups need.
func (s *Server) checkRoom(d modbundle.Digest, bytes int64) error {
	disk, root := health.MeasureDisk(s.cfg.DataDir), s.machine.Root()
	_, isRepair := root.Bundle(d.String())
	leavesBackups := disk.Total == 0 || root.BundleBytesInUse()+uint64(bytes) <= disk.Total/bundleDiskShare
	if bytes <= logstore.Spare(disk) && (leavesBackups || isRepair) {
		return nil
	}
	return errs.Errorf(codes.FailedPrecondition, "the module needs %d KiB, and server %s has no room for it: %d MiB of %d MiB are free, "+
		"and modules may take a quarter; %s",
		bytes>>10, s.cfg.Name, disk.Free>>20, disk.Total>>20, s.describeUsage()).
		WithHint("free some space with `trivet module delete NAME --force`, or enlarge the server's disk")
}

// describeUsage says what takes this server's space. It does no I/O.
func (s *Server) describeUsage() string {
	return fmt.Sprintf("%s; backups take %d MiB, and the log %d MiB",
		s.machine.Root().DescribeBundles(), s.scheduler.Status().Bytes>>20, s.replica.DiskStats().LogBytes>>20)
}

// processClients returns a client for each other server.
func (s *Server) processClients() ([]processsvc.ProcessesClient, error) {
	var out []processsvc.ProcessesClient
	for _, m := range s.replica.Others() {
		conn, err := s.pool.Conn(m.Address)
		if err != nil {
			return nil, err
		}
		out = append(out, processsvc.NewProcessesClient(conn))
	}
	return out, nil
}

// sweepBundles periodically deletes unused bundles until ctx is done.
func (s *Server) sweepBundles(ctx context.Context) {
	for tick.Wait(ctx, bundleSweepInterval) == nil {
		root, now := s.machine.Root(), time.Now().UnixNano()
		hasExpired := len(root.ExpiredBundles(now)) > 0 || root.HasAbandonedUpload(now)
		if s.IsLeader() && hasExpired {
			expire := &commandv1.Command{Op: &commandv1.Command_Tick{Tick: new(commandv1.Tick)}}
			_, _ = s.engine.Propose(ctx, "", nil, expire) // the next round tries again
		}
		s.pushDiscarded(ctx)
		removed, err := s.bundles.Sweep(func(d modbundle.Digest) bool { return s.mayBeRegistered(ctx, d) }, blobs.Grace)
		if removed > 0 || err != nil {
			s.log.Info("deleted unused module bundles", "removed", removed, "err", err)
		}
	}
}

// pushDiscarded registers those of [fsm.Machine.DiscardedBundles] that are still stored, once all servers are upgraded.
func (s *Server) pushDiscarded(ctx context.Context) {
	discarded := s.machine.DiscardedBundles()
	if len(discarded) == 0 || s.engine.Version() == 1 {
		return
	}
	stored, _ := s.bundles.List() // the next round tries again, as after the error below
	for _, b := range discarded {
		if slices.Contains(stored, b.GetDigest()) {
			_, _ = s.engine.Propose(ctx, "", nil, &commandv1.Command{Op: &commandv1.Command_PutBundle{PutBundle: &commandv1.PutBundle{
				Digest: b.GetDigest(), Size: b.GetSize(), Module: b.GetModule(), Version: b.GetVersion(),
				Signature: b.GetSignature(), Signer: b.GetSigner(),
				UpstreamProblem: b.GetUpstreamProblem(), UpstreamTable: b.GetUpstreamTable(),
			}}})
		}
	}
}

func (s *Server) mayBeRegistered(ctx context.Context, d modbundle.Digest) bool {
	hasDigest := func(b *commandv1.BundleRow) bool { return b.GetDigest() == d.String() }
	isDiscarded := slices.ContainsFunc(s.machine.DiscardedBundles(), hasDigest)
	if _, ok := s.machine.Root().Bundle(d.String()); ok || isDiscarded || !s.monitor.Decide().Ready {
		return true
	}
	// The local state may lack the bundle, although this server's copy has counted toward its majority.
	root, err := s.engine.Read(ctx, engine.Linearizable, 0)
	if err != nil {
		return true
	}
	_, ok := root.Bundle(d.String())
	return ok
}
