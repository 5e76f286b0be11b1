//go:build linux

package cluster

import (
	"context"
	"path/filepath"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"trivet/cluster/api/moduleapi"
	"trivet/cluster/blobs"
	"trivet/cluster/consensus/logstore"
	"trivet/cluster/upstream/tricorder"
	"trivet/internal/errs"
	"trivet/internal/health"
	"trivet/internal/module/modbundle"
	"trivet/internal/timing/retry"
	"trivet/proto/tricorder/deployersvc"
	"trivet/proto/trivet/process/v1/processsvc"
)

// bundlesDir is the subdirectory of the data directory that holds module bundles.
const bundlesDir = "bundles"

const (
	// bundleSweepInterval is how often unreferenced bundles are deleted.
	bundleSweepInterval = time.Hour
	// bundleGrace protects bundles that are stored but not registered yet.
	bundleGrace = time.Hour
)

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
func (s *Server) newModuleServices() (*moduleapi.Service, error) {
	store, err := blobs.Open(filepath.Join(s.cfg.DataDir, bundlesDir))
	if err != nil {
		return nil, err
	}
	store.CheckRoom = s.checkRoom
	replicator := &blobs.Replicator{Self: s.ID(), Store: store, Peers: s.dir}
	s.backup.Bundles = replicator
	bundles := moduleapi.New(moduleapi.Config{Core: s.engine, Blobs: replicator, Trust: s.cfg.Trust, Stopping: s.stopping})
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

// checkRoom returns an error if a bundle of the given size would take space that the log needs.
func (s *Server) checkRoom(bytes int64) error {
	disk := health.MeasureDisk(s.cfg.DataDir)
	if bytes <= logstore.Spare(disk) {
		return nil
	}
	return errs.Errorf(codes.FailedPrecondition, "the module needs %d KiB, and server %s has no room for it: %d MiB of %d MiB are free",
		bytes>>10, s.cfg.Name, disk.Free>>20, disk.Total>>20).WithHint("free up space on the server's disk, or enlarge it")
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

// sweepBundles periodically deletes unreferenced bundles until ctx is done.
func (s *Server) sweepBundles(ctx context.Context) {
	for retry.Sleep(ctx, bundleSweepInterval) == nil {
		if !s.engine.CaughtUp() || s.replica.Halted() != nil {
			continue // the state may lack bundles that are still in the log
		}
		root := s.machine.Root()
		removed, err := s.bundles.Sweep(func(d modbundle.Digest) bool {
			_, ok := root.Bundle(d.String())
			return ok
		}, bundleGrace)
		if removed > 0 || err != nil {
			s.log.Info("deleted unreferenced module bundles", "removed", removed, "err", err)
		}
	}
}
