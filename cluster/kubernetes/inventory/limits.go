//go:build linux

package inventory

import (
	"cmp"
	"fmt"
	"net/netip"
	"time"

	"google.golang.org/grpc/codes"
	corev1 "k8s.io/api/core/v1"

	"trivet/fsm"
	"trivet/internal/errs"
	commandv1 "trivet/proto/trivet/command/v1"
)

// Anyone who may create an object chooses its content, without a grant. Converting an object
// therefore takes time and memory in proportion to its size: what it refers to more than once
// is shared. Whatever multiplies parts of an object, or objects with each other, has a [budget].
const (
	// maxContainers and maxPorts apply to a pod or a template, and to all of a workload together.
	maxContainers = 256
	maxPorts      = 2048
	// maxSpecEntries bounds the mounts of a pod, and the arguments and headers of its probes. Servers
	// and nodes decode them, and each then takes many times its encoded size.
	maxSpecEntries = 4096
	// maxServices bounds the Services of a workload, which may have one for each pod. Together they
	// may also have maxPorts.
	maxServices = 1024
	// maxDeclaredBytes bounds the variables and files of a pod or a template, with each counted
	// as often as it is used.
	maxDeclaredBytes = 4 << 20
	// maxAssemblyBytes bounds what is read and written to answer one request for a workload.
	maxAssemblyBytes = 2 * fsm.MaxWorkloadBytes
	// entryBytes is charged for each element of a list, besides its text. A route has more fields.
	entryBytes, routeBytes = 32, 96
	// comparisonBytes is charged for each label of a selector that is tried on an object.
	comparisonBytes = 4
	// maxWalkBytes bounds the search for the workloads that the updates of a namespace affect, in
	// each walkPeriod. It is worth a few milliseconds, during which the inventory is locked.
	maxWalkBytes = 512 << 10
	walkPeriod   = 250 * time.Millisecond
	// publishBytes is charged for announcing a workload to the watches.
	publishBytes = 1 << 10
	// otherKeys is about how often the graph indexes an object, besides by its labels and routes.
	otherKeys = 3
)

// A budget is the number of bytes that a computation may still process.
type budget int

// spend charges n bytes and reports whether the budget covers them.
func (b *budget) spend(n int) bool {
	*b -= budget(n)
	return !b.exceeded()
}

func (b *budget) exceeded() bool { return *b < 0 }

// checkCounts describes the limit that spec exceeds, or returns "".
func checkCounts(spec *corev1.PodSpec) string {
	// Responses repeat these names, and the API server does not validate those of a custom resource.
	const maxNameBytes = 63
	containers, ports, longest := servingContainers(spec), 0, 0
	for _, c := range containers {
		ports += len(c.Ports)
		longest = max(longest, len(c.Name))
		for _, p := range c.Ports {
			longest = max(longest, len(p.Name), len(p.Protocol))
		}
	}
	return cmp.Or(checkCount(len(containers), maxContainers, "containers"), checkCount(ports, maxPorts, "ports"),
		checkCount(longest, maxNameBytes, "bytes in the name of a container or port"))
}

// countSpecEntries returns the number that maxSpecEntries limits.
func countSpecEntries(spec *corev1.PodSpec) (n int) {
	for _, c := range servingContainers(spec) {
		n += len(c.VolumeMounts)
		for _, p := range []*corev1.Probe{c.StartupProbe, c.LivenessProbe, c.ReadinessProbe} {
			if p != nil && p.Exec != nil {
				n += len(p.Exec.Command)
			}
			if p != nil && p.HTTPGet != nil {
				n += len(p.HTTPGet.HTTPHeaders)
			}
		}
	}
	return n
}

// checkParts is like checkCounts for the merged containers of a workload and its Services.
func checkParts(k *commandv1.KubernetesWorkload, services []*object) string {
	var ports, servicePorts int
	for _, c := range k.GetContainers() {
		ports += len(c.GetPorts())
	}
	for _, s := range services {
		servicePorts += len(s.ports)
	}
	return cmp.Or(checkCount(len(k.GetContainers()), maxContainers, "containers"), checkCount(ports, maxPorts, "ports"),
		checkCount(len(services), maxServices, "Services"), checkCount(servicePorts, maxPorts, "Service ports"))
}

func checkCount(n, limit int, noun string) string {
	if n <= limit {
		return ""
	}
	return fmt.Sprintf("it has %d %s, and the limit is %d", n, noun, limit)
}

// checkSize returns an error if o was too large to convert.
func (o *object) checkSize() error {
	if o.tooLarge == "" {
		return nil
	}
	return errTooLarge(o.id, o.tooLarge)
}

func errTooLarge(key id, cause string) error {
	return errs.New(codes.ResourceExhausted, fsm.ReasonTooLarge, "%s in namespace %q is too large: %s", key.ref(), key.namespace, cause).
		WithHint("declare fewer of them for %s", key.ref())
}

// stub returns what is kept of o when its namespace has no memory left: enough to tell whose
// its addresses are. A Service then has no port, and a slice leads to an address that no grant covers.
func (o *object) stub() *object {
	s := &object{
		id: o.id, uid: o.uid, ips: o.ips, owner: o.owner, desired: o.desired, state: o.state, privileged: o.privileged,
		service: o.service, selected: o.selected, tooLarge: "the objects of its namespace do not fit in the memory of trivet's servers",
	}
	if p := o.pod; p != nil {
		s.pod = &commandv1.Pod{Name: p.Name, Uid: p.Uid, Ip: p.Ip, Ips: p.Ips, Node: p.Node, HostNetwork: p.HostNetwork, Phase: p.Phase}
	}
	if len(o.endpoints) > 0 {
		s.endpoints = make([]netip.Addr, 1)
	}
	return s
}

func errOverflow(namespace string) error {
	return errs.New(codes.ResourceExhausted, fsm.ReasonTooLarge, "the objects of namespace %q do not fit in the memory of trivet's servers", namespace).
		WithHint("delete large or unused objects there and wait five minutes, or raise the chart's value server.resources.limits.memory")
}

func errAssemblyTooLarge(w id) error {
	return errs.New(codes.ResourceExhausted, fsm.ReasonTooLarge, "%s in namespace %q is too large: with its pods, Services and Ingresses it takes more than %d MiB",
		w.ref(), w.namespace, maxAssemblyBytes>>20).WithHint("scale the workload down, or select it with fewer Services")
}

// commandOverhead is charged for each command besides its size, in bytes, as the engine does.
const commandOverhead = 4 << 10

// A pacer limits the rate of each namespace's commands, and never waits. A namespace may
// overdraw by one command. It is not safe for concurrent use.
type pacer struct {
	// period is the time in which a namespace earns the write budget of one second. It can save
	// up that much.
	period time.Duration
	// paidAt has the time at which a namespace has earned all that it has spent.
	paidAt map[string]time.Time
}

func newPacer(period time.Duration) *pacer {
	return &pacer{period: period, paidAt: make(map[string]time.Time)}
}

func (p *pacer) allows(namespace string, now time.Time) bool { return !p.paidAt[namespace].After(now) }

// spend charges a command of size bytes. perSecond is the write budget of a tenant.
func (p *pacer) spend(namespace string, now time.Time, size int, perSecond uint64) {
	from := p.paidAt[namespace]
	if full := now.Add(-p.period); from.Before(full) {
		from = full
	}
	p.paidAt[namespace] = from.Add(time.Duration(float64(p.period) * float64(size+commandOverhead) / float64(perSecond)))
}

// prune forgets the namespaces that have saved up all they can.
func (p *pacer) prune(now time.Time) {
	for namespace, paidAt := range p.paidAt {
		if now.Sub(paidAt) > p.period {
			delete(p.paidAt, namespace)
		}
	}
}
