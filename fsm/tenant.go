package fsm

import (
	"strings"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"trivet/internal/auth/tenant"
	commandv1 "trivet/proto/trivet/command/v1"
	nodev1 "trivet/proto/trivet/node/v1"
)

// rowOverhead approximates the memory of a row beyond its encoding, in bytes. It makes the
// limit on a tenant's bytes bound the number of its rows too.
const rowOverhead = 1024

// sessionTenant charges an agent to its pod's namespace, which chose the environment.
func sessionTenant(row *commandv1.SessionRow) string {
	if agent := row.GetAgent(); agent != nil {
		return tenant.Namespace(agent.GetNamespace())
	}
	return tenant.Of(row.GetIdentity())
}

func interceptTenant(row *commandv1.InterceptRow) string { return tenant.Of(row.GetIdentity()) }

// The memory of a decoded spec, and of each element of its lists and maps, beyond their encoding.
const specOverhead, elementOverhead = 512, 64

// specMemory returns the bytes that an intercept of one port takes on a node, before any pod serves it.
func specMemory(spec *commandv1.InterceptSpec) int {
	return specOverhead + proto.Size(spec) + elementMemory(spec)
}

func elementMemory(spec *commandv1.InterceptSpec) int {
	return countElements(spec.ProtoReflect()) * elementOverhead
}

// countElements returns the length of all lists and maps in m and its singular messages.
func countElements(m protoreflect.Message) (n int) {
	for field, value := range m.Range {
		switch {
		case field.IsList():
			n += value.List().Len()
		case field.IsMap():
			n += value.Map().Len()
		case field.Message() != nil:
			n += countElements(value.Message())
		}
	}
	return n
}

func interceptOverhead(row *commandv1.InterceptRow) int { return elementMemory(row.GetSpec()) }

// The memory of a decoded message in a workload, and of a string in a list, beyond their encoding.
const messageOverhead, stringOverhead = 128, 16

// WorkloadMemory estimates the bytes of memory that a decoded row takes. row may be nil.
func WorkloadMemory(row *commandv1.WorkloadRow) int { return proto.Size(row) + workloadOverhead(row) }

func workloadOverhead(row *commandv1.WorkloadRow) int {
	messages, texts, specs := 0, len(row.GetHolders()), 0
	addContainers := func(containers []*commandv1.Container) {
		for _, c := range containers {
			messages += 1 + len(c.GetPorts())
		}
	}
	addContainers(row.GetKubernetes().GetContainers())
	for _, pod := range row.GetPods() {
		messages++
		texts += len(pod.GetServices())
		addContainers(pod.GetContainers())
		specs += decodingOverhead(podSpecType, pod.GetSpec()) // on the pod's node and its server
	}
	for _, service := range row.GetKubernetes().GetServices() {
		messages += 1 + len(service.GetPorts()) + len(service.GetRoutes())
		for _, route := range service.GetRoutes() {
			texts += len(route.GetHosts()) + len(route.GetPaths()) + len(route.GetAddresses())
		}
	}
	return messages*messageOverhead + texts*stringOverhead + specs
}

var podSpecType = (*nodev1.PodSpec)(nil).ProtoReflect().Descriptor()

// decodingOverhead estimates the bytes that decoding adds to an encoded message of the given type.
func decodingOverhead(message protoreflect.MessageDescriptor, encoded []byte) (bytes int) {
	for len(encoded) > 0 {
		number, wireType, size := protowire.ConsumeField(encoded)
		if size < 0 {
			break // it cannot be decoded
		}
		switch field := message.Fields().ByNumber(number); {
		case field == nil || wireType != protowire.BytesType:
		case field.Message() != nil:
			value, _ := protowire.ConsumeBytes(encoded[protowire.SizeTag(number):])
			bytes += messageOverhead + decodingOverhead(field.Message(), value)
		case field.IsList():
			bytes += stringOverhead
		}
		encoded = encoded[size:]
	}
	return bytes
}

// specsKey returns the key of usage for the specMemory of a workload. It is no tenant's name.
func specsKey(namespace, workload string) string { return "\x00" + namespace + "\x00" + workload }

// measureSpecs returns the specMemory of a namespace's intercepts, and that of their copies for
// all nodes, which the servers must encode and keep track of.
func (r *Root) measureSpecs(namespace string) (once, copies int) {
	prefix := specsKey(namespace, "")
	r.intercepts.usage.Ascend(prefix, func(key string, bytes int) bool {
		name, ok := strings.CutPrefix(key, prefix)
		if ok {
			w, _ := r.Workload(namespace, name)
			once += bytes
			copies += bytes * countNodes(w)
		}
		return ok
	})
	return once, copies
}

// countNodes returns the number of nodes that have a pod of w, which may be nil.
func countNodes(w *commandv1.WorkloadRow) (n int) {
	for i, pod := range w.GetPods() {
		if i == 0 || pod.GetNode() != w.GetPods()[i-1].GetNode() {
			n++
		}
	}
	return n
}

// checkCopies rejects a command that adds to the copies of measureSpecs, if they would then
// exceed factor times a tenant's limit.
func (t *tx) checkCopies(namespace string, added int, factor uint64) *commandv1.Result {
	if added <= 0 {
		return nil
	}
	_, copies := t.work.measureSpecs(namespace)
	limit := t.work.limits.GetStateBytesPerTenant()
	if uint64(copies+added)/factor <= limit {
		return nil
	}
	return overLimit("stateBytesPerTenant", "the intercepts in namespace %q, counted once for each node of their workload, would exceed its limit of %d bytes", namespace, limit)
}

// checkMorePods is checkCopies for replacing the workload old, which may be nil, with row.
func (t *tx) checkMorePods(old, row *commandv1.WorkloadRow) *commandv1.Result {
	specs := t.work.intercepts.usedBy(specsKey(row.GetNamespace(), row.GetName()))
	return t.checkCopies(row.GetNamespace(), specs*(countNodes(row)-countNodes(old)), forPods)
}

func chargeSpec(row *commandv1.InterceptRow, add func(name string, bytes int)) {
	add(specsKey(row.GetSpec().GetNamespace(), row.GetSpec().GetWorkload()), specMemory(row.GetSpec()))
}

// workloadTenant charges only for Kubernetes workloads. The others are stored because an
// operator gave them to a node, and workloadsPerNode bounds them.
func workloadTenant(row *commandv1.WorkloadRow) string {
	if row.GetKubernetes() == nil {
		return ""
	}
	return tenant.Namespace(row.GetNamespace())
}

// tenantOfEvent returns the tenant of the row that e stores, or "".
func tenantOfEvent(e Event) string {
	switch row := e.New.(type) {
	case *commandv1.SessionRow:
		return sessionTenant(row)
	case *commandv1.InterceptRow:
		return interceptTenant(row)
	case *commandv1.WorkloadRow:
		return workloadTenant(row)
	}
	return ""
}

func (k *kind[R]) chargedTo(tenantOf func(R) string) *kind[R] {
	k.tenant = tenantOf
	return k
}

func (k *kind[R]) withOverhead(overhead func(R) int) *kind[R] {
	k.overhead = overhead
	return k
}

func (k *kind[R]) alsoCharged(extra func(R, func(string, int))) *kind[R] {
	k.extra = extra
	return k
}

// charge adds (sign 1) or subtracts (sign -1) the size of s, which may be nil.
func (t *table[R]) charge(s *stored, sign int) {
	if s == nil || t.kind.tenant == nil {
		return
	}
	add := func(name string, bytes int) {
		if used := t.usedBy(name) + sign*bytes; used != 0 {
			t.usage.Set(name, used)
		} else {
			t.usage.Delete(name)
		}
	}
	add(t.kind.tenant(s.row.(R)), s.weight+rowOverhead)
	if t.kind.extra != nil {
		t.kind.extra(s.row.(R), add)
	}
}

func (t *table[R]) usedBy(name string) int {
	used, _ := t.usage.Get(name)
	return used
}

// Multiples of stateBytesPerTenant at which a tenant's rows stop growing. Work that a
// user began below the limit can be completed above it.
const (
	forUsers = 1
	forPods  = 2
)

// checkTenantBytes rejects a command that adds to a tenant which is at factor times its
// limit. The last accepted command may exceed that by its own size.
func (t *tx) checkTenantBytes(name string, factor uint64) *commandv1.Result {
	used := t.work.sessions.usedBy(name) + t.work.intercepts.usedBy(name) + t.work.workloads.usedBy(name)
	limit := t.work.limits.GetStateBytesPerTenant()
	if uint64(used)/factor < limit {
		return nil
	}
	return overLimit("stateBytesPerTenant", "the sessions, intercepts and workloads of %s have reached their limit of %d bytes", name, limit)
}
