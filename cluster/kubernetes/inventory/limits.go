package inventory

import (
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
	// maxContainers and maxPorts apply to a pod or a template.
	maxContainers = 256
	maxPorts      = 4096
	// maxDeclaredBytes bounds the variables and files of a pod or a template, with each counted
	// as often as it is used.
	maxDeclaredBytes = 4 << 20
	// maxAssemblyBytes bounds what is read and written to answer one request for a workload.
	maxAssemblyBytes = 2 * fsm.MaxWorkloadBytes
	// entryBytes is charged for each element of a list, besides its text.
	entryBytes = 32
	// comparisonBytes is charged for each label of a selector that is tried on an object.
	comparisonBytes = 2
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
	containers, ports := servingContainers(spec), 0
	for _, c := range containers {
		ports += len(c.Ports)
	}
	switch {
	case len(containers) > maxContainers:
		return fmt.Sprintf("it has %d containers, and the limit is %d", len(containers), maxContainers)
	case ports > maxPorts:
		return fmt.Sprintf("it has %d ports, and the limit is %d", ports, maxPorts)
	}
	return ""
}

// checkSize returns an error if o was too large to convert.
func (o *object) checkSize() error {
	if o.tooLarge == "" {
		return nil
	}
	return errs.New(codes.ResourceExhausted, fsm.ReasonTooLarge, "%s in namespace %q is too large: %s", o.ref(), o.namespace, o.tooLarge).
		WithHint("declare fewer of them in %s", o.ref())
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
