//go:build linux

package chaos

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"syscall"

	"github.com/prometheus/procfs"

	"trivet/dev/launch"
	"trivet/internal/auth/provision"
	"trivet/internal/config"
	"trivet/node/traffic/steal"
	"trivet/test/chaos/disk"
	"trivet/test/kit/logtest"
	"trivet/test/kit/netsim"
)

const (
	numNodes = 2
	// nodeDiskSize leaves more free space than doctor asks for.
	nodeDiskSize = 256 << 20
)

// nodeChildren are the processes that a node's supervisor starts.
var nodeChildren = []string{"traffic", "modules", "debug"}

type nodeState int

const (
	nodeUp nodeState = iota
	nodeDead
	nodePartitioned // from servers, laptops and PostgreSQL; its pods are reachable
)

// object is part of a configuration file.
type object = map[string]any

// A node has one replica of the workload "web", and the only pod of another workload.
type node struct {
	*launch.Process
	log                   *logtest.Log
	host, web, job        *netsim.Host
	stateDir, credentials string
	config                object

	state nodeState
	// children holds the PIDs of nodeChildren. A fault that restarts any of them clears it.
	children map[string]int
	// frozenVersion is the version of the rollout module when the node was partitioned.
	frozenVersion int
	// verified is the last event whose row has been checked. Later events may be missing
	// if mayLoseEvents is set.
	verified      int64
	mayLoseEvents bool
}

func (r *run) installNodes(ctx context.Context) error {
	for range numNodes {
		if err := r.addNode(ctx); err != nil {
			return err
		}
	}
	return r.awaitNodes(ctx)
}

// awaitNodes waits until all nodes are ready and connected.
func (r *run) awaitNodes(ctx context.Context) error {
	return r.await(ctx, CheckStatus, func(ctx context.Context) (err error) {
		for _, n := range r.nodes {
			err = errors.Join(err, checkReady(ctx, n.Process))
		}
		return errors.Join(err, r.checkStatus(ctx))
	})
}

func (r *run) addNode(ctx context.Context) error {
	name := r.newName("node")
	n := &node{stateDir: r.cluster.Path(name), mayLoseEvents: true}
	var errs [2]error
	n.credentials, errs[0] = r.cluster.Issue(provision.NodesDir, name)
	n.host, errs[1] = r.addHost(name)
	if err := errors.Join(errs[:]...); err != nil {
		return err
	}
	n.Process = r.newProcess(name, n.host, "node", "--config", r.cluster.ConfigPath(name))
	n.log = logtest.Attach(n.Process)
	file := r.cluster.Path(name + "-workloads.yaml")
	n.config = r.cluster.NodeConfig(name, r.serverAddresses(), file)
	n.config["debug"] = object{"enabled": true, "allowOperators": true}
	addPods := r.addPods
	if r.rootless {
		addPods = r.addProxiedPod
	}
	workloads, err := addPods(ctx, n)
	if err != nil {
		return err
	}
	r.onClose(n.killAll)
	r.nodes = append(r.nodes, n)
	return errors.Join(config.Save(file, object{"workloads": workloads}, 0o600), r.startNode(n))
}

// addPods gives n its disk and its pods, and returns their workloads.
func (r *run) addPods(ctx context.Context, n *node) (workloads []object, err error) {
	n.AdminAddr = "127.0.0.1:7411"
	if r.hasBPF {
		modules := object{"enabled": true, "allowUnsigned": true}
		if r.postgres != nil {
			modules["postgres"] = object{"urlFile": r.cluster.Path("postgres.url")}
		}
		n.config["steal"], n.config["modules"] = "sk_lookup", modules
	}
	var errs [2]error
	n.web, errs[0] = r.addPod(ctx, "web")
	n.job, errs[1] = r.addPod(ctx, "job")
	mount := disk.Mount
	if r.freezesDisks {
		mount = disk.MountFreezable
	}
	if err := cmp.Or(errors.Join(errs[:]...), mount(n.stateDir, nodeDiskSize)); err != nil {
		return nil, err
	}
	r.onClose(func() error { return disk.Unmount(n.stateDir) })
	return []object{describeWorkload(namespace, "web", n.web), describeWorkload(namespace, n.job.Name, n.job)}, nil
}

// addProxiedPod is addPods for a run without root. The pod is a loopback port behind the node's proxy.
func (r *run) addProxiedPod(ctx context.Context, n *node) (workloads []object, err error) {
	addresses, err := launch.FreeAddrs(3)
	if err != nil {
		return nil, err
	}
	app := addresses[0]
	r.proxyAddress, n.AdminAddr = addresses[1], addresses[2]
	n.web = &netsim.Host{Name: "web-1", Addr: n.host.Addr}
	n.config["steal"], n.config["listen"], n.config["admin"] = steal.NameProxy, "127.0.0.1:0", n.AdminAddr
	ports := []object{{"name": "http", "port": plainPort, "listen": r.proxyAddress, "app": app}}
	return []object{{"namespace": namespace, "name": "web", "kind": "Deployment", "pods": []object{{
		"name": n.web.Name, "hostNetwork": true, "ip": n.web.Addr.String(),
		"containers": []object{{"name": "app", "ports": ports}},
	}}}}, r.startEcho(ctx, n.web, portOf(app), n.web.Name)
}

func portOf(address string) int { return int(netip.MustParseAddrPort(address).Port()) }

func (r *run) addPod(ctx context.Context, prefix string) (*netsim.Host, error) {
	pod, err := r.addHost(r.newName(prefix))
	for port := plainPort; port <= secondGuestPort && err == nil; port++ {
		err = r.startEcho(ctx, pod, port, pod.Name)
	}
	return pod, err
}

// wrap makes p start through a command that executes its remaining arguments.
func wrap(p *launch.Process, command ...string) {
	p.Path, p.Args = command[0], slices.Concat(command[1:], []string{p.Path}, p.Args)
}

func describeWorkload(namespace, name string, pod *netsim.Host) object {
	var path string
	_ = pod.NS.WithFD(func(fd int) error { // it stays open for the whole run
		path = fmt.Sprintf("/proc/%d/fd/%d", os.Getpid(), fd)
		return nil
	})
	return object{"namespace": namespace, "name": name, "kind": "Deployment", "pods": []object{{
		"name": pod.Name, "netns": path, "ip": pod.Addr.String(),
		"containers": []object{{"name": "app", "ports": []object{{"name": "http", "port": plainPort}}}},
	}}}
}

func (r *run) startNode(n *node) error {
	r.logf("  start %s", n.Name)
	n.state = nodeUp
	return errors.Join(r.cluster.SaveConfig(n.Name, n.config), n.Start())
}

// expectNodeDeath updates the model before all processes of a node end.
func (r *run) expectNodeDeath(n *node) {
	r.allow(damagesAnything, n.carries)
	n.state, n.children, n.mayLoseEvents = nodeDead, nil, true
}

func (r *run) stopNode(n *node) error {
	r.logf("  stop %s", n.Name)
	r.expectNodeDeath(n)
	return n.Stop()
}

func (r *run) killNode(n *node) error {
	r.logf("  kill %s", n.Name)
	r.expectNodeDeath(n)
	return n.killAll()
}

// killAll gives no process of the node a chance to clean up.
func (n *node) killAll() error {
	if !n.Running() {
		return nil
	}
	stopErr := n.Signal(syscall.SIGSTOP)
	return errors.Join(stopErr, killDescendants(n.PID()), n.Kill())
}

// killDescendants kills all processes below parent. After an upgrade, the node's daemon is one.
func killDescendants(parent int) error {
	children, err := listChildren(parent)
	for _, child := range children {
		_ = syscall.Kill(child.PID, syscall.SIGSTOP) // it may have exited
		err = errors.Join(err, killDescendants(child.PID))
		_ = syscall.Kill(child.PID, syscall.SIGKILL)
	}
	return err
}

func listChildren(parent int) (children []procfs.ProcStat, err error) {
	all, err := procfs.AllProcs()
	for _, p := range all {
		if stat, err := p.Stat(); err == nil && stat.PPID == parent {
			children = append(children, stat)
		}
	}
	return children, err
}

// readChildren returns the PID of each of nodeChildren, or 0 while it is not running.
func (n *node) readChildren() map[string]int {
	pids := map[string]int{}
	for _, name := range nodeChildren {
		pids[name], _ = launch.ReadPIDFile(filepath.Join(n.stateDir, name+".pid"))
	}
	return pids
}

func (r *run) nodesIn(states ...nodeState) []*node {
	return slices.DeleteFunc(slices.Clone(r.nodes), func(n *node) bool { return !slices.Contains(states, n.state) })
}
