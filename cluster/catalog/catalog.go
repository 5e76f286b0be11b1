//go:build linux

package catalog

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"trivet/fsm"
	"trivet/internal/slicesx"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	commandv1 "trivet/proto/trivet/command/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// A Catalog describes the cluster's workloads. It is safe for concurrent use. Results
// are shared and must not be modified. Methods without a context never block, and
// answer from the last known state.
type Catalog interface {
	// Ready returns an error if the catalog may be incomplete or out of date.
	Ready(ctx context.Context) error
	// Find returns the target of a reference in the syntax of [ParseRef].
	Find(namespace, ref string) (Target, error)
	// Resolve is Find for a new request. It fails unless the catalog is ready, and
	// waits briefly for an object that was just created.
	Resolve(ctx context.Context, namespace, ref string) (Target, error)
	// List returns the keys of a namespace, or of all if it is empty, sorted as strings.
	List(namespace string) []Key
	// Select is like List for the namespaces that includes selects.
	Select(includes func(namespace string) bool) []Key
	// Get returns the workload with the given key.
	Get(namespace, name string) (*commandv1.WorkloadRow, bool)
	// PodsOn returns the pods of a node.
	PodsOn(node string) []Placement
	// RuntimeOf returns the container runtime of a Kubernetes node, such as "containerd://2.1.4",
	// or "" if it is unknown.
	RuntimeOf(node string) string
	// NamespacesOn returns the namespaces that have a pod on a node, or had one within a day
	// while this process ran, with the last time at which they had. The caller owns the result.
	// [MayHaveRows] also knows the time before.
	NamespacesOn(node string) map[string]time.Time
	// PeersAt returns the owner of an address, as a pod of the namespace on the node sees it,
	// and a recent former owner. It omits an owner that is unknown or ambiguous.
	PeersAt(addr netip.Addr, node, namespace string) []Ownership
	// AddHosts adds the hosts of a namespace to list, sorted by name, as far as they fit.
	AddHosts(list *HostList, namespace string)
	// HostNamespaces returns the namespaces that have hosts, in no order. The caller owns the result.
	HostNamespaces() []string
	// Network returns the discovered network configuration.
	Network() Network
	// Watch subscribes to changes. The caller must close the result.
	Watch(topic Topic) *Subscription
}

// An Authority is a Catalog that does not rely on nodes. The replicated state has only
// the Authority's workloads that are in use.
type Authority interface {
	Catalog
	// Hold keeps a workload in the replicated state while a client session lasts.
	Hold(ctx context.Context, session string, workload *commandv1.WorkloadRow) error
	// OwnersOf returns the destinations of a connection to a pod or Service address.
	// For a Service, Pod is nil. Port 0 matches any Service with the address.
	OwnersOf(addr netip.AddrPort) []Placement
	// EndpointsOf returns the addresses behind a declared port of a Service that has no
	// selector, or endpoints besides the pods that it selects.
	// An address that cannot be parsed is the zero Addr.
	EndpointsOf(addr netip.AddrPort) []netip.Addr
	// AddAPIServer adds the Service of the Kubernetes API server to list.
	AddAPIServer(list *HostList)
	// IsPrivileged reports whether a connection from addr can be from a pod that has control
	// of node, by the host's process namespace or a privileged container.
	IsPrivileged(node string, addr netip.Addr) bool
	// Declared returns the containers of a pod that have not been created or, if pod is nil,
	// the containers of the workload's template. The result may hold secrets.
	Declared(workload *commandv1.WorkloadRow, pod *commandv1.Pod) []*carrierv1.DeclaredContainer
	// ServiceVariables returns the variables that the kubelet would derive from Services for the
	// same pod or template. complete is false if they are too many to return.
	ServiceVariables(workload *commandv1.WorkloadRow, pod *commandv1.Pod) (variables map[string]string, complete bool)
	// DescribePods returns the pods of a workload by node and name, with their restarts and
	// revisions. Unlike the row, it includes the pods that have no node.
	DescribePods(workload *commandv1.WorkloadRow) []*operatorv1.Pod
	// ListOrphanServices returns the Services of the visible namespaces whose selector matches
	// no pod and no template, and that have no other endpoints, by namespace and name.
	ListOrphanServices(visible func(namespace string) bool) []*operatorv1.Service
}

// SidecarContainer is the container name of an upstream Telepresence agent.
const SidecarContainer = "traffic-agent"

// A Key identifies a workload. Name may be an [fsm.QualifiedName].
type Key struct{ Namespace, Name string }

// String returns "NAMESPACE/NAME".
func (k Key) String() string { return k.Namespace + "/" + k.Name }

// SortKeys sorts keys as strings.
func SortKeys(keys []Key) {
	slices.SortFunc(keys, func(a, b Key) int {
		if a.Namespace == b.Namespace {
			return strings.Compare(a.Name, b.Name)
		}
		return strings.Compare(a.Namespace+"/", b.Namespace+"/")
	})
}

// A Target is a resolved reference.
type Target struct {
	Workload *commandv1.WorkloadRow
	// Service is set if the reference named a Service.
	Service string
	// Others lists the further workloads behind Service. Workload is the one with ready
	// pods and the most replicas.
	Others []*commandv1.WorkloadRow
	// Pod is set if the reference named one pod of Workload. A StatefulSet's pod may be
	// missing for the moment.
	Pod string
}

// Workloads returns Workload and Others.
func (t Target) Workloads() []*commandv1.WorkloadRow {
	return append([]*commandv1.WorkloadRow{t.Workload}, t.Others...)
}

// Pods returns the pods that the reference stands for.
func (t Target) Pods() (pods []*commandv1.Pod) {
	spec := &commandv1.InterceptSpec{PodName: t.Pod, ServiceName: t.Service, OnlyServicePods: t.Service != ""}
	for _, w := range t.Workloads() {
		pods = append(pods, fsm.SelectPods(spec, w).GetPods()...)
	}
	return pods
}

// A Placement is a pod and its workload, whose Name is empty if it is unknown.
type Placement struct {
	Key
	Pod *commandv1.Pod
	// Routes has the templates of the HTTP routes that a Kubernetes pod declares, separated by spaces.
	Routes string
}

// Network describes the cluster's addresses. Unknown fields are zero.
type Network struct {
	PodSubnets, ServiceSubnets []netip.Prefix
	// Domain is the cluster's DNS domain, and DNSAddress its server.
	Domain     string
	DNSAddress netip.Addr
}

// SubnetOf returns the subnet that is assumed for an address when none is declared. The
// lengths are the defaults of kube-controller-manager for a node's pod range.
func SubnetOf(ip netip.Addr) netip.Prefix {
	if ip = ip.Unmap(); ip.Is4() {
		return netip.PrefixFrom(ip, 24).Masked()
	}
	return netip.PrefixFrom(ip, 64).Masked()
}

// FindPod returns the pod of a node that has the given UID.
func FindPod(c Catalog, node, uid string) (Placement, bool) {
	for _, p := range c.PodsOn(node) {
		if p.Pod.GetUid() == uid {
			return p, true
		}
	}
	return Placement{}, false
}

var podStates = map[commandv1.PodPhase]string{
	commandv1.PodPhase_POD_PHASE_UNSPECIFIED: "ready",
	commandv1.PodPhase_POD_PHASE_UNREADY:     "unready",
	commandv1.PodPhase_POD_PHASE_PENDING:     "pending",
	commandv1.PodPhase_POD_PHASE_TERMINATING: "terminating",
}

// DescribePod converts a pod for the operator API. The caller owns the result.
func DescribePod(p *commandv1.Pod) *operatorv1.Pod {
	pod := &operatorv1.Pod{Name: p.GetName(), Node: p.GetNode(), Ip: p.GetIp(), State: podStates[p.GetPhase()]}
	for _, c := range p.GetContainers() {
		pod.Containers = append(pod.Containers, c.GetName())
	}
	return pod
}

// IsReady reports whether a pod is ready.
func IsReady(pod *commandv1.Pod) bool {
	return pod.GetPhase() == commandv1.PodPhase_POD_PHASE_UNSPECIFIED
}

// SortPods returns a copy of pods in which those of connected nodes come first, and among them the ready ones.
func SortPods(pods []*commandv1.Pod, isConnected func(node string) bool) []*commandv1.Pod {
	var connected, others []*commandv1.Pod
	byPhase := func(a, b *commandv1.Pod) int { return cmp.Compare(a.GetPhase(), b.GetPhase()) }
	for _, pod := range slices.SortedStableFunc(slices.Values(pods), byPhase) {
		if isConnected(pod.GetNode()) {
			connected = append(connected, pod)
		} else {
			others = append(others, pod)
		}
	}
	return append(connected, others...)
}

// Addresses returns the addresses of a workload's ready pods or, if it has none, of its running pods.
// An order would not do, because resolvers sort addresses.
func Addresses(c Catalog, namespace, name string) []netip.Addr {
	row, _ := c.Get(namespace, name)
	if ips := listAddresses(slicesx.Filter(row.GetPods(), IsReady)); len(ips) > 0 {
		return ips
	}
	return listAddresses(row.GetPods())
}

func listAddresses(pods []*commandv1.Pod) (ips []netip.Addr) {
	for _, pod := range pods {
		if ip, err := netip.ParseAddr(pod.GetIp()); err == nil && fsm.ExpectsAgent(pod) {
			ips = append(ips, ip.Unmap())
		}
	}
	return ips
}

// StartCommand returns the kubectl command that gives a workload without replicas a pod. It
// returns "" for any other workload, and if there is no such command.
func StartCommand(w *commandv1.WorkloadRow) string {
	if !fsm.HasNoReplicas(w) {
		return ""
	}
	name := fsm.ObjectName(w)
	switch w.GetKind() {
	case Deployment, StatefulSet, ReplicaSet, Rollout:
		return fmt.Sprintf("kubectl scale %s/%s -n %s --replicas 1", strings.ToLower(w.GetKind()), name, w.GetNamespace())
	case CronJob:
		return fmt.Sprintf("kubectl create job %s-manual -n %s --from cronjob/%[1]s", name, w.GetNamespace())
	}
	return ""
}

// Replicas returns the number of ready pods that a workload has and should have.
func Replicas(w *commandv1.WorkloadRow) (ready, desired int32) {
	for _, pod := range w.GetPods() {
		if IsReady(pod) {
			ready++
		}
	}
	if k := w.GetKubernetes(); k != nil {
		return ready, k.GetDesiredReplicas()
	}
	return ready, int32(len(w.GetPods()))
}
