//go:build linux

package pods

import (
	"cmp"
	"context"
	"os"
	"strings"
	"sync"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"

	"trivet/node/observe/pods/tasks"
	"trivet/node/workload/containerd"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/proto/trivet/node/v1/nodesvc"
)

// Config configures a Resolver. All fields are optional. Without Containerd and
// WorkloadsFile, all names are NULL.
type Config struct {
	// Node, Containerd and WorkloadsFile are as in the node's configuration.
	Node          string
	Containerd    *containerd.Settings
	WorkloadsFile string
	// WorkloadsOnly makes the processes outside pods foreign.
	WorkloadsOnly bool
	// ListOwners asks the manager for the workloads of the node's Kubernetes pods.
	ListOwners func(context.Context) ([]*nodev1.PodOwner, error)
	Registry   prometheus.Registerer
}

// AskServers returns a function for [Config.ListOwners].
func AskServers(servers grpc.ClientConnInterface) func(context.Context) ([]*nodev1.PodOwner, error) {
	return func(ctx context.Context) ([]*nodev1.PodOwner, error) {
		resp, err := nodesvc.NewNodeControlClient(servers).ListPodOwners(ctx, new(nodev1.ListPodOwnersRequest))
		return resp.GetPods(), err
	}
}

// FindRuntime returns the settings for this machine's container runtime, or nil if there
// is none. It honors CONTAINERD_ADDRESS and DOCKER_HOST, like ctr and docker.
func FindRuntime() *containerd.Settings {
	s := &containerd.Settings{Address: cmp.Or(os.Getenv("CONTAINERD_ADDRESS"), containerd.FindSocket(""))}
	if s.Address == "" {
		return nil
	}
	if socket, ok := strings.CutPrefix(os.Getenv("DOCKER_HOST"), "unix://"); ok {
		s.Docker = socket
	}
	s.SetDefaults()
	return s
}

// A Resolver holds the state that the lookups of all modules share. It uses no resources
// while no [Lookup] is open. It is safe for concurrent use.
type Resolver struct {
	cfg     Config
	metrics *metrics
	nested  bool

	mu      sync.Mutex
	watcher *watcher // guarded by mu
	users   int      // guarded by mu
}

// New returns a Resolver.
func New(cfg Config) *Resolver {
	return &Resolver{cfg: cfg, metrics: newMetrics(cfg.Registry), nested: tasks.Nested()}
}

// sharesKernel reports whether any process may be foreign.
func (r *Resolver) sharesKernel() bool { return r.nested || r.cfg.WorkloadsOnly }

// owns reports whether the node may record the processes of o.
func (c *Config) owns(o *owner) bool { return !o.outside && (!c.WorkloadsOnly || o.names.Pod != "") }

// LocalPID translates the ID of a running process from the initial PID namespace to the
// caller's. It needs an open Lookup for rows with a process ID.
func (r *Resolver) LocalPID(pid uint32) (int, bool) {
	if !r.nested {
		return int(pid), true
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	w := r.watcher
	if w == nil {
		return 0, false
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.drainLocked()
	t := w.index.tasks[pid]
	if t == nil || t.end != 0 {
		return 0, false
	}
	return int(t.process.localPID), t.process.localPID != 0
}

func (r *Resolver) acquireWatcher() (w *watcher, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.users == 0 {
		r.watcher, err = startWatcher(r.cfg, r.metrics)
		if err != nil {
			return nil, err
		}
	}
	r.users++
	return r.watcher, nil
}

func (r *Resolver) releaseWatcher() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.users--
	if r.users == 0 {
		r.watcher.close()
		r.watcher = nil
	}
}
