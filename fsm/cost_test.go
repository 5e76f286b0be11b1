package fsm

import (
	"fmt"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"testing"

	commandv1 "trivet/proto/trivet/command/v1"
)

// These tests count the allocations of the whole process, so they are not parallel.

func countAllocations(f func()) int {
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	f()
	runtime.ReadMemStats(&after)
	return int(after.Mallocs - before.Mallocs)
}

func manyPorts(first, n int) (ports []*commandv1.ContainerPort) {
	for i := first; i < first+n; i++ {
		ports = append(ports, &commandv1.ContainerPort{Name: fmt.Sprint("p", i), Port: int32(i), Protocol: "TCP"})
	}
	return ports
}

func TestPortsAreIndexedOncePerCommand(t *testing.T) {
	const ports, rivals = 2048, 20
	fx := newFixture(t, Options{})
	fx.mustApply(cmdArriveClient("alice"))
	service := &commandv1.Service{Name: "web", Uid: "1"}
	for _, p := range manyPorts(1, ports) {
		service.Ports = append(service.Ports, &commandv1.ServicePort{Port: p.GetPort(), Protocol: "TCP", Target: p.GetName()})
	}
	fx.mustApply(&commandv1.Command{Op: &commandv1.Command_HoldWorkload{HoldWorkload: &commandv1.HoldWorkload{
		SessionId: "alice", Workload: &commandv1.WorkloadRow{Namespace: "default", Name: "web", Kubernetes: &commandv1.KubernetesWorkload{
			Containers: []*commandv1.Container{{Name: "app", Ports: manyPorts(1, ports)}}, Services: []*commandv1.Service{service},
		}},
	}}})
	// create intercepts 65 ports. With a container port, the others keep their names in the row.
	create := func(i int, byService bool) int {
		first := 1 + i*(maxFilters+1)
		spec := interceptSpec("alice", fmt.Sprint("i", i), "web", int32(first))
		if byService {
			spec.ContainerPort, spec.PortIdentifier = 0, fmt.Sprint(first)
		}
		for _, p := range manyPorts(first+1, maxFilters) {
			spec.PodPorts = append(spec.PodPorts, p.GetName())
		}
		return countAllocations(func() {
			if res := fx.applyEntry(fx.stamp(cmdCreate("alice", spec)))[0]; res.GetCode() != commandv1.Code_CODE_OK {
				t.Fatal(res)
			}
		})
	}
	const limit = 16 * ports
	if n := create(0, true); n > limit {
		t.Errorf("an intercept of many Service ports made %d allocations, want at most %d", n, limit)
	}
	for i := 1; i < rivals; i++ {
		create(i, false)
	}
	if n := create(rivals, false); n > limit {
		t.Errorf("an intercept beside many with named ports made %d allocations, want at most %d", n, limit)
	}
}

func TestRecheckIsLinearInIntercepts(t *testing.T) {
	const intercepts = 1000
	fx := newFixture(t, Options{})
	fx.mustApply(cmdArriveClient("alice"))
	agent := fx.mustApply(cmdArriveAgent(agentInfo("web", "1"))).GetSession().GetId()
	for i := range intercepts {
		spec := interceptSpec("alice", fmt.Sprint("i", i), "web", int32(i+1))
		spec.Mechanism = "unknown" // so it claims its port only while there is no agent
		fx.applyEntry(fx.stamp(cmdCreate("alice", spec)))
	}
	n := countAllocations(func() { fx.applyEntry(fx.stamp(cmdDepart(agent))) })
	first, _ := fx.m.Root().Intercept(InterceptID("alice", "i0"))
	if limit := 50 * intercepts; n > limit || first.GetDisposition() != commandv1.Disposition_DISPOSITION_NO_AGENT {
		t.Errorf("the agent's departure made %d allocations and left %s, want at most %d and NO_AGENT", n, first.GetDisposition(), limit)
	}
}

func TestAgentsLeaveInOneRecheck(t *testing.T) {
	const agents = 20
	r := newFixture(t, Options{})
	client := r.mustApply(cmdArriveClient("alice")).GetSession().GetId()
	expire := new(commandv1.ExpireSessions)
	for i := range agents {
		row := r.mustApply(cmdArriveAgent(agentInfo("web", strconv.Itoa(i)))).GetSession()
		expire.Items = append(expire.Items, &commandv1.ExpireSessions_Item{SessionId: row.GetId(), SeenModifyRevision: row.GetModifyRevision()})
	}
	id := r.mustApply(cmdCreate(client, interceptSpec("alice", "one", "web", 8080))).GetIntercept().GetId()
	for _, item := range expire.GetItems() {
		review := cmdReview(item.GetSessionId(), id, commandv1.Disposition_DISPOSITION_ACTIVE)
		review.GetReviewIntercept().GetReview().TracksPod = true
		r.mustApply(review)
	}
	// Keep the serving agent, whose loss would clear all reports at once.
	expire.Items = expire.Items[1:]
	cursor := r.m.Watch(r.m.Root().Revision())
	r.mustApply(&commandv1.Command{Op: &commandv1.Command_ExpireSessions{ExpireSessions: expire}})
	events := slices.DeleteFunc(cursor.Next().Events, func(e Event) bool { return e.Table != TableIntercepts })
	if len(events) != 1 {
		t.Errorf("the departure of %d agents changed their intercept %d times, want once", agents-1, len(events))
	}
}

func TestFilterComparisonsAreBounded(t *testing.T) {
	const rivals = 100
	fx := newFixture(t, Options{})
	fx.mustApply(cmdArriveClient("alice"))
	fx.mustApply(cmdArriveAgent(agentInfo("web", "1")))
	newSpec := func(name string, port int32, paths, length int) *commandv1.InterceptSpec {
		spec := interceptSpec("alice", name, "web", port)
		for i := range paths {
			spec.PathFilters = append(spec.PathFilters, fmt.Sprint("/", strings.Repeat("a", length), name, "/", i))
		}
		return spec
	}
	create := func(spec *commandv1.InterceptSpec) *commandv1.Result {
		return fx.applyEntry(fx.stamp(cmdCreate("alice", spec)))[0]
	}
	accept := func(spec *commandv1.InterceptSpec) {
		t.Helper()
		if res := create(spec); res.GetCode() != commandv1.Code_CODE_OK {
			t.Fatalf("intercept %s: %v", spec.GetName(), res)
		}
	}

	for i := range rivals {
		accept(newSpec(fmt.Sprint("small", i), 80, 3, 30))
	}
	var steps filterSteps
	small := newSpec("small", 80, 3, 30)
	fx.m.Root().conflicts(fx.m.Root().indexPortsOf(small), small, "", 0, &steps)
	if limit := filterSteps(maxFilterSteps / 1000 * rivals); steps == 0 || steps > limit {
		t.Errorf("%d ordinary filters took %d steps, want 1 to %d, so that a full namespace fits", rivals, steps, limit)
	}

	accept(newSpec("large1", 81, maxFilters, 1000))
	accept(newSpec("large2", 81, maxFilters, 1000))
	if res := create(newSpec("large3", 81, maxFilters, 1000)); !strings.Contains(res.GetMessage(), causeUndecided) {
		t.Errorf("a third large filter: %v, want %q", res, causeUndecided)
	}
	accept(newSpec("beside", 81, 3, 30))
	accept(newSpec("elsewhere", 82, maxFilters, 1000))
}

func TestReportedPortsAreBounded(t *testing.T) {
	const perReport = 1024
	fx := newFixture(t, Options{})
	report := func(node, first int) *commandv1.Result {
		pod := &commandv1.Pod{Name: "web", Containers: []*commandv1.Container{{Name: "app", Ports: manyPorts(first, perReport)}}}
		return fx.applyOne(&commandv1.Command{Op: &commandv1.Command_ReportWorkloads{ReportWorkloads: &commandv1.ReportWorkloads{
			Node: fmt.Sprint("n", node), Workloads: []*commandv1.WorkloadReport{{Namespace: "default", Name: "web", Pods: []*commandv1.Pod{pod}}},
		}}})
	}
	const nodes = 8
	for node := range nodes {
		report(node, 1+node*perReport)
	}
	if res := report(nodes, 1); res.GetCode() != commandv1.Code_CODE_OK {
		t.Errorf("a report of known ports: %v", res)
	}
	if res := report(nodes, 1+nodes*perReport); res.GetReason() != ReasonTooLarge {
		t.Errorf("a report of further ports: %v, want %s", res, ReasonTooLarge)
	}
}
