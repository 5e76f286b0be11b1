//go:build linux

package node

import (
	"context"
	"os"
	"os/exec"

	"trivet/internal/sys/cgroup"
	"trivet/node/traffic"
	"trivet/node/traffic/podfs"
)

// RunTraffic runs the traffic process until ctx is done or the supervisor exits, and
// disarms all pods before it returns. It takes ownership of socket.
func RunTraffic(ctx context.Context, socket *os.File) error {
	env, err := connectChild(socket, trafficProcess)
	if err != nil {
		return err
	}
	cfg := env.cfg
	logger, closeLog := cfg.forwardLogs(env.logger, env.level, trafficProcess)
	defer closeLog()
	tree, memory := openDividedCgroup()
	if tree != nil {
		defer tree.Close()
	}
	return traffic.RunProcess(ctx, traffic.ProcessConfig{
		Supervisor:      env.supervisor,
		Welcome:         env.welcome,
		HeartbeatMap:    env.heartbeatMap,
		Name:            cfg.Name,
		Version:         cfg.Version,
		Labels:          cfg.Labels,
		Servers:         cfg.Servers,
		Bundle:          cfg.Credentials,
		StateDir:        cfg.StateDir,
		WorkloadsFile:   cfg.WorkloadsFile,
		Containerd:      cfg.Containerd,
		OwnPod:          cfg.ownPod(),
		Advertise:       cfg.Advertise,
		AgentPort:       cfg.Compat.AgentPort,
		AgentNamespaces: cfg.Compat.Namespaces,
		ModulesEnabled:  cfg.Modules.Enabled,
		RowRetention:    cfg.Modules.Retention.Age.Duration(),
		DebugEnabled:    cfg.Debug.Enabled,
		DrainTimeout:    cfg.DrainTimeout.Duration(),
		Memory:          memory,
		Cgroup:          tree,
		LookupCommand:   func() *exec.Cmd { return childCommand(nil, lookupProcess) },
		Logger:          logger,
		Level:           env.level,
		Registry:        env.registry,
	})
}

// lookupProcess is the helper of a traffic process that looks up the files of pods.
const lookupProcess = "lookup"

// RunLookup is the entry point of that helper; see [podfs.Serve].
func RunLookup(_ context.Context, socket *os.File) error { return podfs.Serve(socket) }

// openDividedCgroup returns the node's cgroup, or nil unless the supervisor has divided it. It also
// returns the bytes of its limit that the modules cannot take. If they have no limit of their own,
// they are left half.
func openDividedCgroup() (tree *cgroup.Subtree, memory int64) {
	tree, err := cgroup.OpenSubtree()
	if err != nil {
		return nil, cgroup.Unlimited
	}
	node, modules := tree.Limits()
	memory = node.Memory - modules.Memory
	if memory <= 0 {
		memory = node.Memory / 2
	}
	if modules.Memory == cgroup.Unlimited {
		tree.Close()
		return nil, memory
	}
	return tree, memory
}
