package fsm

import (
	"bytes"
	"fmt"
	"reflect"
	"runtime"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	commandv1 "trivet/proto/trivet/command/v1"
	nodev1 "trivet/proto/trivet/node/v1"
)

func serviceAccount(namespace string, i int) string {
	return fmt.Sprintf("spiffe://c/client/k8s:system:serviceaccount:%s:sa-%d", namespace, i)
}

func (r *fixture) limitTenants(limit uint64) {
	r.mustApply(&commandv1.Command{Op: &commandv1.Command_SetLimits{SetLimits: &commandv1.SetLimits{Limits: &commandv1.Limits{StateBytesPerTenant: limit}}}})
}

// fill applies commands until one is rejected for the tenant's size, and returns how many were not.
func (r *fixture) fill(t *testing.T, next func(i int) *commandv1.Command) int {
	t.Helper()
	for i := range 100 {
		res := r.applyOne(next(i))
		if strings.Contains(res.GetHint(), "stateBytesPerTenant") {
			return i
		}
		if res.GetCode() != commandv1.Code_CODE_OK {
			t.Fatal(res)
		}
	}
	t.Fatal("the tenant has no limit")
	return 0
}

func TestServiceAccountsShareTheirNamespacesState(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	r.limitTenants(10 * rowOverhead)
	arrive := func(namespace string, i int) *commandv1.Command {
		c := cmdArriveClient("a")
		c.Identity, c.StampedId = serviceAccount(namespace, i), fmt.Sprint(namespace, i)
		return c
	}
	if n := r.fill(t, func(i int) *commandv1.Command { return arrive("evil", i) }); n < 8 || n > 10 {
		t.Errorf("the namespace opened %d sessions, want 8 to 10", n)
	}
	r.mustApply(arrive("shop", 0))

	var snapshot bytes.Buffer
	if _, err := r.m.Snapshot().WriteTo(&snapshot); err != nil {
		t.Fatal(err)
	}
	if err := r.m.Restore(&snapshot); err != nil {
		t.Fatal(err)
	}
	if res := r.applyOne(arrive("evil", 99)); res.GetCode() != commandv1.Code_CODE_RESOURCE_EXHAUSTED {
		t.Errorf("after a restore: %v", res)
	}
	r.mustApply(cmdDepart("evil0"))
	r.mustApply(arrive("evil", 99))
}

// A small request makes a node store a large environment, once for each pod and intercept.
func TestEnvironmentsCountAgainstTheirTenant(t *testing.T) {
	t.Parallel()
	const size = 100 << 10
	r := newFixture(t, Options{})
	r.limitTenants(2 * size)
	r.identity = "spiffe://c/client/alice"
	agents := r.fill(t, func(i int) *commandv1.Command {
		c := cmdArriveAgent(agentInfo("echo", fmt.Sprint(i)))
		c.GetArriveAgent().SealedEnvironments = make([]byte, size)
		return c
	})
	session := r.mustApply(cmdArriveClient("a")).GetSession().GetId()
	for i := range int32(10) {
		r.mustApply(cmdCreate(session, interceptSpec("a", fmt.Sprint(i), "echo", 8000+i)))
	}
	reviews := r.fill(t, func(i int) *commandv1.Command {
		c := cmdReview(agentPrefix+"0", InterceptID(session, fmt.Sprint(i)), commandv1.Disposition_DISPOSITION_ACTIVE)
		c.GetReviewIntercept().SealedEnvironment = make([]byte, size)
		return c
	})
	if agents != 4 || reviews != 4 {
		t.Errorf("stored %d agents and %d reviews, want 4 of each", agents, reviews)
	}
	if res := r.applyOne(cmdCreate(session, interceptSpec("a", "more", "echo", 9000))); res.GetCode() != commandv1.Code_CODE_RESOURCE_EXHAUSTED {
		t.Errorf("another intercept: %v", res)
	}
}

func TestServiceAccountsShareTheirNamespacesResults(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	r.m.work.bounds.tenantWriters = 4
	for i := range 10 {
		c := withRequest(cmdDepart("none"), "client/w", 1, 1)
		c.Identity = serviceAccount("evil", i)
		r.mustApply(c)
	}
	if n := r.m.Root().Len(TableDedupe); n != 4 {
		t.Errorf("the namespace has %d writers, want 4", n)
	}
}

// createTaps has new users create wiretaps of many ports until one is refused, and returns the
// number of users who succeeded.
func createTaps(t *testing.T, ports int, metadata map[string]string) (users int, refusal *commandv1.Result) {
	t.Helper()
	r := newFixture(t, Options{})
	r.mustApply(&commandv1.Command{Op: &commandv1.Command_ArriveAgent{ArriveAgent: &commandv1.ArriveAgent{
		Info: &commandv1.AgentInfo{
			Name: "web", Namespace: "shop", PodName: "web-0", PodUid: "p", PodIp: "10.0.0.1", Product: "p", Version: "v",
			Mechanisms: []*commandv1.AgentInfo_Mechanism{{Name: "http", Product: "p", Version: "v"}},
		},
	}}})
	for ; users < 300; users++ {
		name := fmt.Sprintf("%036d", users)
		arrive := cmdArriveClient(name)
		arrive.Identity, arrive.StampedId = "spiffe://c/client/"+name, name
		r.applyEntry(r.stamp(arrive)) // without verifying the whole state each time
		spec := &commandv1.InterceptSpec{
			Name: "web", Client: name, Namespace: "shop", Workload: "web", Mechanism: "http", ContainerPort: 80, Wiretap: true,
			HeaderFilters: map[string]string{"x-dev": name}, Telepresence: &commandv1.TelepresenceOptions{Metadata: metadata},
		}
		for port := range ports - 1 {
			spec.PodPorts = append(spec.PodPorts, fmt.Sprintf("%d:%[1]d", 1000+port))
		}
		create := &commandv1.Command{
			Version: CommandVersion, Identity: arrive.GetIdentity(),
			Op: &commandv1.Command_CreateIntercept{CreateIntercept: &commandv1.CreateIntercept{SessionId: name, Spec: spec}},
		}
		p, err := r.m.Root().Preview(create, 0)
		if res := r.applyEntry(r.stamp(create))[0]; res.GetCode() != commandv1.Code_CODE_OK {
			return users, res
		}
		if err != nil || p.Stored < ports*rowOverhead {
			t.Fatalf("an intercept of %d ports costs %d bytes of writes: %v", ports, p.Stored, err)
		}
	}
	return users, nil
}

func TestPortsAndMetadataCountAgainstTheirNamespace(t *testing.T) {
	t.Parallel()
	if users, res := createTaps(t, 30, nil); users < 100 || !strings.Contains(res.GetHint(), "interceptsPerNamespace") {
		t.Errorf("%d users could tap 30 ports, want at least 100 and then a refusal: %v", users, res)
	}
	metadata := map[string]string{}
	for i := range 300 {
		metadata[fmt.Sprint(i)] = ""
	}
	if users, res := createTaps(t, 65, metadata); users > 3 || !strings.Contains(res.GetHint(), "interceptsPerNamespace") {
		t.Errorf("%d users could tap 65 ports with 300 entries each, want at most 3: %v", users, res)
	}
}

// cmdHold stores the workload "web" with a pod on each of the given number of nodes.
func cmdHold(session string, nodes int) *commandv1.Command {
	w := &commandv1.WorkloadRow{Namespace: "default", Name: "web", Kind: "DaemonSet", Kubernetes: new(commandv1.KubernetesWorkload)}
	for i := range nodes {
		w.Pods = append(w.Pods, &commandv1.Pod{Name: fmt.Sprint("web-", i), Uid: fmt.Sprint(i), Node: fmt.Sprint("node-", i)})
	}
	return &commandv1.Command{Op: &commandv1.Command_HoldWorkload{HoldWorkload: &commandv1.HoldWorkload{SessionId: session, Workload: w}}}
}

func TestInterceptsCountOnceForEachNode(t *testing.T) {
	t.Parallel()
	const size = 4000
	r := newFixture(t, Options{})
	r.limitTenants(40 * size)
	r.mustApply(cmdHold("", 10))
	r.identity = "spiffe://c/client/alice"
	session := r.mustApply(cmdArriveClient("a")).GetSession().GetId()
	created := r.fill(t, func(i int) *commandv1.Command {
		spec := interceptSpec("a", fmt.Sprint(i), "web", int32(8000+i))
		spec.Telepresence = &commandv1.TelepresenceOptions{Metadata: map[string]string{"a": strings.Repeat("x", size)}}
		return cmdCreate(session, spec)
	})
	r.identity = ""
	grown := r.fill(t, func(i int) *commandv1.Command {
		op := &commandv1.SyncWorkload{Workload: cmdHold("", 11+i).GetHoldWorkload().GetWorkload()}
		return &commandv1.Command{Op: &commandv1.Command_SyncWorkload{SyncWorkload: op}}
	})
	if created != 3 || grown < 10 || grown > 14 {
		t.Errorf("10 nodes got %d intercepts and then %d more pods, want 3 and about 12", created, grown)
	}
}

func TestHoldersCountAgainstTheirNamespace(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	var sessions []string
	for i := range 100 {
		c := cmdArriveClient("a")
		c.StampedId = fmt.Sprintf("%036d", i)
		sessions = append(sessions, r.mustApply(c).GetSession().GetId())
	}
	r.limitTenants(2 * rowOverhead)
	r.fill(t, func(i int) *commandv1.Command { return cmdHold(sessions[i], 0) })
	r.mustApply(cmdHold(sessions[0], 0)) // adds nothing
}

// It is not parallel, because it measures the heap.
func TestWritesCostWhatTheyTakeInMemory(t *testing.T) {
	heap := func() int {
		var stats runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&stats)
		return int(stats.HeapAlloc)
	}
	const n = 40_000
	for name, k := range map[string]*commandv1.KubernetesWorkload{
		"paths":      {Services: []*commandv1.Service{{Routes: []*commandv1.Route{{Paths: slices.Repeat([]string{"/"}, 4*n)}}}}},
		"ports":      {Containers: []*commandv1.Container{{Ports: slices.Repeat([]*commandv1.ContainerPort{{Port: 1}}, n)}}},
		"containers": {Containers: slices.Repeat([]*commandv1.Container{{Name: "a"}}, n)},
	} {
		cmd := cmdHold("", 0)
		cmd.Version, cmd.GetHoldWorkload().GetWorkload().Kubernetes = CommandVersion, k
		p, err := newFixture(t, Options{}).m.Root().Preview(cmd, 0)
		heap() // empties the pools
		before := heap()
		decoded := proto.CloneOf(cmd)
		if memory := heap() - before; err != nil || memory > 3*p.Stored/2 {
			t.Errorf("%s: %d bytes of memory cost %d bytes of writes: %v, %v", name, memory, p.Stored, p.Result, err)
		}
		runtime.KeepAlive(decoded)
		runtime.KeepAlive(cmd)
	}
}

func TestEveryListOfAnInterceptIsCounted(t *testing.T) {
	const n = 1024
	for name, spec := range map[string]*commandv1.InterceptSpec{
		"service IPs":    {ServiceIps: make([][]byte, n)},
		"pod ports":      {PodPorts: make([]string, n)},
		"local ports":    {Telepresence: &commandv1.TelepresenceOptions{LocalPorts: make([]string, n)}},
		"mechanism args": {Telepresence: &commandv1.TelepresenceOptions{MechanismArgs: make([]string, n)}},
	} {
		if got := specMemory(spec); got < n*stringOverhead {
			t.Errorf("%d empty %s count as %d bytes", n, name, got)
		}
	}
}

// A mount of five bytes takes twenty times as much on its node.
func TestPodSpecsCountAsDecoded(t *testing.T) {
	const mounts = 4096
	volumes := slices.Repeat([]*nodev1.VolumeMount{{Path: "/"}}, mounts)
	spec, err := proto.Marshal(&nodev1.PodSpec{Containers: []*nodev1.ContainerSpec{{Volumes: volumes}}})
	if err != nil {
		t.Fatal(err)
	}
	want := mounts * int(reflect.TypeFor[nodev1.VolumeMount]().Size())
	if got := WorkloadMemory(&commandv1.WorkloadRow{Pods: []*commandv1.Pod{{Spec: spec}}}); got < want || got > 2*want {
		t.Errorf("a spec of %d bytes counts as %d, want about %d", len(spec), got, want)
	}
}
