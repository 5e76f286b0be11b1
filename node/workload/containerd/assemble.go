//go:build linux

package containerd

import (
	"cmp"
	"fmt"
	"maps"
	"path"
	"slices"
	"strconv"

	"trivet/internal/feature"
	"trivet/internal/sys/netns"
	"trivet/node/workload"
)

// These texts are shown to the user who requests the intercept. The hint applies only if the
// node itself is on the host network.
const (
	hostNetworkRefusal = "it uses the host network, where an intercept would affect the whole node"
	hostNetworkHint    = "set containerd.hostNetwork in the node configuration to allow this"
)

// state classifies a container for the trivet_node_containers metric.
type state string

const (
	// The container can be intercepted.
	stateServed state = "served"
	// The container is listed but cannot be intercepted.
	stateRefused state = "refused"
	// The container has invalid or conflicting labels.
	stateUnusable state = "unusable"
	// The container has no identifying labels.
	stateUnnamed state = "unnamed"
	// The container has no IP address yet.
	stateNoAddress state = "no_address"
)

var states = []state{stateServed, stateRefused, stateUnusable, stateUnnamed, stateNoAddress}

// assembler groups containers into pods. It does no I/O of its own.
type assembler struct {
	node string
	// hostNet is the node's network namespace. Its pods can be intercepted only if
	// allowHost is set.
	hostNet   netns.ID
	allowHost bool
	// network describes a container's network namespace.
	network func(*record) network
	// process returns a container's Process, which is stable for the life of the pod.
	process func(pod, container string, net netns.ID) *workload.Process

	states   map[state]int
	problems map[key]error
	targets  map[target]*record
	// restarted is set if any container's main process changed.
	restarted bool
	uids      map[string]bool
	byName    map[[2]string]*workload.Workload
}

// target identifies a container by pod UID and name, as an intercept does.
type target struct{ uid, container string }

// assemble builds a Set from records and fills in a.states, a.problems and
// a.targets.
func (a *assembler) assemble(records []*record) *workload.Set {
	a.states, a.problems, a.targets = map[state]int{}, map[key]error{}, map[target]*record{}
	a.uids, a.byName = map[string]bool{}, map[[2]string]*workload.Workload{}
	groups := a.groupByPod(records)
	// The newest pod wins a name conflict.
	slices.SortFunc(groups, func(x, y []*record) int { return -compareAge(x[0], y[0]) })
	for _, g := range groups {
		a.states[a.addPod(g)] += countRunning(g)
	}
	return workload.NewSet(slices.Collect(maps.Values(a.byName)))
}

func compareAge(x, y *record) int {
	return cmp.Or(x.Created.Compare(y.Created), cmp.Compare(x.Namespace, y.Namespace), cmp.Compare(x.ID, y.ID))
}

func countRunning(group []*record) (n int) {
	for _, r := range group {
		if r.PID != 0 && r.Labels[criKind] != criSandbox {
			n++
		}
	}
	return n
}

// groupByPod returns the containers of each running pod. The first in each group
// owns the network namespace.
func (a *assembler) groupByPod(records []*record) [][]*record {
	byPod := map[string][]*record{}
	for _, r := range slices.SortedFunc(slices.Values(records), compareAge) {
		if err := checkIgnoredLabels(r); err != nil {
			a.problems[r.key] = err
		}
		uid := r.Labels[criPodUID]
		switch pod := byPod["pod "+uid]; {
		case len(pod) > 0 && !sameNamespaces(pod[0], r):
			a.problems[r.key] = fmt.Errorf("container ignored: pod UID %s belongs to another namespace", uid)
			a.states[stateUnusable] += countRunning([]*record{r})
		case uid != "" && (r.PID != 0 || r.Labels[criKind] != criSandbox):
			// Include stopped containers, so that a restart does not change the pod.
			byPod["pod "+uid] = append(pod, r)
		case uid != "" || r.PID == 0:
			// A stopped sandbox, or a stopped container outside Kubernetes.
		case r.Net == a.hostNet || r.HostNetwork:
			// Sharing the host's network does not make containers a pod.
			byPod["container "+r.String()] = []*record{r}
		default:
			id := "net " + r.Net.String()
			byPod[id] = append(byPod[id], r)
		}
	}
	var out [][]*record
	for _, g := range byPod {
		// The sandbox owns the network regardless of creation order.
		slices.SortStableFunc(g, func(x, y *record) int { return cmp.Compare(networkRank(x), networkRank(y)) })
		if g[0].PID != 0 {
			out = append(out, g)
		}
	}
	return out
}

func networkRank(r *record) int {
	switch {
	case r.PID != 0 && r.Labels[criKind] == criSandbox:
		return 0
	case r.PID != 0:
		return 1
	}
	return 2
}

// addPod builds a pod from group and returns the state of its containers.
func (a *assembler) addPod(group []*record) state {
	owner := group[0]
	id, named := identifyGroup(a.node, group)
	if !named {
		return stateUnnamed
	}
	reject := func(err error) state {
		a.problems[owner.key] = fmt.Errorf("pod cannot be intercepted: %w", err)
		return stateUnusable
	}
	// Only the manager knows the workload of a Kubernetes pod.
	if err := id.validate(); err != nil && !owner.isKubernetes() {
		return reject(err)
	}
	if a.uids[id.uid] {
		return reject(fmt.Errorf("pod %s in namespace %s was replaced by a newer container", id.pod, id.namespace))
	}
	pod := &workload.Pod{
		Namespace: id.namespace, Workload: id.workload, Kind: id.kind, Name: id.pod, UID: id.uid,
		Net: workload.Net{Path: owner.netPath(), ID: owner.Net}, Kubernetes: owner.isKubernetes(),
	}
	a.addNetwork(pod, owner)
	// Kubernetes knows the address of a sandboxed pod even if the node's kernel does not.
	if !pod.IP.IsValid() && (pod.Isolation == "" || !pod.Kubernetes) {
		return stateNoAddress
	}
	if err := a.addContainers(pod, group); err != nil {
		return reject(err)
	}
	if owner.Labels[criKind] == criSandbox && pod.Kubernetes {
		pod.Sandbox = workload.Sandbox{PID: owner.PID, ID: owner.runtimeID(), Dir: findPodDir(pod.UID, group)}
	} else if len(pod.Containers) == 0 {
		return stateNoAddress // only the sandbox has started
	}
	a.uids[id.uid] = true
	name := [2]string{id.namespace, id.workload}
	if a.byName[name] == nil {
		a.byName[name] = &workload.Workload{Namespace: id.namespace, Name: id.workload, Kind: id.kind}
	}
	// The newest pod decides the kind for the whole workload.
	pod.Kind = a.byName[name].Kind
	a.byName[name].Pods = append(a.byName[name].Pods, pod)
	if pod.Refusal != "" {
		return stateRefused
	}
	return stateServed
}

// addNetwork sets the address of pod, whose network namespace is that of owner, and says if it cannot be intercepted.
func (a *assembler) addNetwork(pod *workload.Pod, owner *record) {
	net := a.network(owner)
	pod.IP, pod.Isolation = net.address, findIsolation(owner, net)
	if owner.Net == a.hostNet || owner.HostNetwork {
		pod.Net = workload.Net{Host: true}
	}
	switch {
	case pod.Isolation != "": // first, because the process of a sandbox may be on the host network
		pod.Refusal = "it " + feature.DescribeSandbox(pod.Isolation)
	case owner.Net == a.hostNet && !a.allowHost:
		pod.Refusal, pod.RefusalHint = hostNetworkRefusal, hostNetworkHint
	case owner.Net != a.hostNet && owner.HostNetwork:
		pod.Refusal = hostNetworkRefusal
	}
}

// findIsolation returns [workload.Pod.Isolation] for the pod whose network namespace is that of owner.
func findIsolation(owner *record, net network) string {
	// The CRI starts a sandbox after its network is set up, so only a runtime can have taken the address, as gVisor does.
	tookAddress := owner.Handler != "" && !net.address.IsValid()
	if net.redirected || tookAddress || feature.IsSandbox(owner.Shim) || feature.IsSandbox(owner.Handler) {
		return cmp.Or(owner.Handler, owner.Shim, "unknown")
	}
	return ""
}

// identifyGroup returns the identity from the first record of group that names its pod.
func identifyGroup(node string, group []*record) (identity, bool) {
	for _, r := range group {
		if id, named := identifyPod(node, r); named {
			return id, true
		}
	}
	return identity{}, false
}

// findPodDir returns the kubelet's directory for a pod. Until a container has mounted its
// hosts file from there, it assumes the kubelet's default.
func findPodDir(uid string, group []*record) string {
	for _, r := range group {
		if r.Files == nil {
			continue
		}
		if dir, file := path.Split(r.Files.Sources["/etc/hosts"]); file == "etc-hosts" && path.Base(dir) == uid {
			return path.Clean(dir)
		}
	}
	return path.Join("/var/lib/kubelet/pods", uid)
}

// addContainers adds the containers of group to pod.
func (a *assembler) addContainers(pod *workload.Pod, group []*record) error {
	latest := nameContainers(pod, group)
	taken := map[workload.Port]bool{}
	for _, name := range slices.Sorted(maps.Keys(latest)) {
		r := latest[name]
		ports := r.Ports
		if !pod.Kubernetes {
			var err error
			if ports, err = claimPorts(r, taken); err != nil {
				return err
			}
		}
		if !workload.IsName(name) {
			return fmt.Errorf("invalid container name %q: use lowercase letters, digits and dashes", name)
		}
		process := a.process(pod.UID, name, pod.Net.ID)
		process.SetEnv(r.Env)
		process.SetFiles(r.Files)
		a.restarted = process.Set(r.PID, r.runtimeID()) || a.restarted
		c := workload.NewContainer(name, ports, nil, process)
		c.Mounts = r.Mounts
		// In the host's network, a health check cannot be told from the machine's other callers.
		c.HasHealthCheck = r.HasHealthCheck && !r.HostNetwork
		pod.Containers = append(pod.Containers, c)
		a.targets[target{pod.UID, name}] = r
	}
	return nil
}

// nameContainers returns the records of group that stand for the containers of pod, by container name.
func nameContainers(pod *workload.Pod, group []*record) map[string]*record {
	latest := map[string]*record{}
	for _, r := range group {
		if r.Labels[criKind] == criSandbox {
			continue
		}
		own := containerName(r)
		name := own
		// Kubernetes keeps a restarted container's predecessor for a while under the
		// same name. Elsewhere, equal names are distinct containers and get a suffix.
		before := latest[name]
		if before != nil && !pod.Kubernetes {
			for n := 2; latest[name] != nil; n++ {
				name = own + "-" + strconv.Itoa(n)
			}
		} else if before != nil && (before.PID != 0 || compareAge(r, before) < 0) {
			continue // prefer the one that runs, and else the newest
		}
		latest[name] = r
	}
	return latest
}

// claimPorts returns the ports of r that are not yet taken, and adds them to taken.
func claimPorts(r *record, taken map[workload.Port]bool) ([]workload.Port, error) {
	ports, err := mergePorts(r.Labels, r.Ports)
	return slices.DeleteFunc(ports, func(p workload.Port) bool {
		p.Name = "" // only the number and the protocol can conflict
		duplicate := taken[p]
		taken[p] = true
		return duplicate
	}), err
}

// containerName returns a name that is the same in all replicas, because an
// intercept selects its container by name.
func containerName(r *record) string {
	if r.isKubernetes() {
		return r.Labels[criContainer]
	}
	if name := r.Labels[LabelContainer]; name != "" {
		return name
	}
	if id, named := identifyPod("", r); named {
		return id.workload
	}
	return sanitizeName(r.ID)
}
