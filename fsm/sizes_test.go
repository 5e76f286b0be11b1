package fsm

import (
	"fmt"
	"strings"
	"testing"
	"unsafe"

	commandv1 "trivet/proto/trivet/command/v1"
)

// TestInputSizeLimits exceeds one limit at a time.
func TestInputSizeLimits(t *testing.T) {
	t.Parallel()
	name, line := strings.Repeat("x", maxText+1), strings.Repeat("x", maxLine+1)
	many := make([]string, maxEntries+1)
	counts := map[string]int32{}
	for i := range many {
		many[i] = "80"
		counts[fmt.Sprint(i)] = 1
	}
	client := func(change func(*commandv1.ClientInfo)) *commandv1.Command {
		c := cmdArriveClient("new")
		change(c.GetArriveClient().GetInfo())
		return c
	}
	agent := func(change func(*commandv1.AgentInfo)) *commandv1.Command {
		info := agentInfo("web", "w9")
		change(info)
		return cmdArriveAgent(info)
	}
	intercept := func(change func(*commandv1.InterceptSpec)) *commandv1.Command {
		spec := interceptSpec("alice", "two", "web", 81)
		change(spec)
		return cmdCreate("alice", spec)
	}
	report := func(change func(*commandv1.WorkloadReport)) *commandv1.Command {
		w := &commandv1.WorkloadReport{Namespace: "default", Name: "web", Pods: []*commandv1.Pod{{Name: "p", Containers: []*commandv1.Container{{Name: "app"}}}}}
		change(w)
		return &commandv1.Command{Op: &commandv1.Command_ReportWorkloads{ReportWorkloads: &commandv1.ReportWorkloads{
			Node: "n1", Workloads: []*commandv1.WorkloadReport{w},
		}}}
	}
	review := func(change func(*commandv1.Review)) *commandv1.Command {
		c := cmdReview("agent:w1", "alice:one", 1)
		change(c.GetReviewIntercept().GetReview())
		return c
	}
	for want, c := range map[string]*commandv1.Command{
		"name of 513 bytes":              client(func(i *commandv1.ClientInfo) { i.Name = name }),
		"client information: product is": client(func(i *commandv1.ClientInfo) { i.Product = line }),
		"pod UID of 513 bytes":           agent(func(i *commandv1.AgentInfo) { i.PodUid = name }),
		"agent information: kind is":     agent(func(i *commandv1.AgentInfo) { i.Kind = line }),
		"containers mounts has 1025": agent(func(i *commandv1.AgentInfo) {
			i.Containers = map[string]*commandv1.AgentInfo_ContainerInfo{"a": {Mounts: counts}}
		}),
		"mechanisms name is longer":                    agent(func(i *commandv1.AgentInfo) { i.Mechanisms[0].Name = line }),
		"intercept: telepresence local_ports has 1025": intercept(func(s *commandv1.InterceptSpec) { s.Telepresence = &commandv1.TelepresenceOptions{LocalPorts: many} }),
		"intercept: telepresence metadata is longer": intercept(func(s *commandv1.InterceptSpec) {
			s.Telepresence = &commandv1.TelepresenceOptions{Metadata: map[string]string{"a": line, "b": line}}
		}),
		"intercept: telepresence mechanism_args is longer": intercept(func(s *commandv1.InterceptSpec) {
			s.Telepresence = &commandv1.TelepresenceOptions{MechanismArgs: []string{line}}
		}),
		"node information: kernel is longer": {Op: &commandv1.Command_PutNode{PutNode: &commandv1.PutNode{Node: &commandv1.NodeRow{Name: "n", Kernel: line}}}},
		"report: kind is longer":             report(func(w *commandv1.WorkloadReport) { w.Kind = line }),
		"report: pods uid is longer":         report(func(w *commandv1.WorkloadReport) { w.Pods[0].Uid = line }),
		"report: pods containers name is":    report(func(w *commandv1.WorkloadReport) { w.Pods[0].Containers[0].Name = line }),
		"review: mounts has 1025":            review(func(r *commandv1.Review) { r.Mounts = counts }),
		"review: mount_point is longer":      review(func(r *commandv1.Review) { r.MountPoint = line }),
		"identity of 513 bytes":              {Op: &commandv1.Command_PutIdentity{PutIdentity: &commandv1.PutIdentity{Uri: name}}},
		"boot id of 513 bytes":               {Op: &commandv1.Command_PutServer{PutServer: &commandv1.PutServer{Server: &commandv1.ServerRow{Id: "s", BootId: name}}}},
		"policy: identities has 1025":        {Op: &commandv1.Command_PutPolicy{PutPolicy: &commandv1.PutPolicy{Policy: &commandv1.PolicyRow{Name: "p", Identities: many}}}},
		"session id of 513 bytes":            {Op: &commandv1.Command_ArriveAgent{ArriveAgent: &commandv1.ArriveAgent{Info: agentInfo("web", ""), SessionId: "agent:" + name}}},
		"client information of 16": client(func(i *commandv1.ClientInfo) {
			i.ProtoReflect().SetUnknown([]byte("\x9a\x06\x80\x80\x01" + strings.Repeat("x", 16<<10)))
		}),
		"node information: steal_reason is": {Op: &commandv1.Command_PutNode{PutNode: &commandv1.PutNode{Node: &commandv1.NodeRow{Name: "n", StealReason: line}}}},
		"intercept: service_uid is longer":  intercept(func(s *commandv1.InterceptSpec) { s.ServiceUid = line }),
		"agent information: containers mount_": agent(func(i *commandv1.AgentInfo) {
			i.Containers = map[string]*commandv1.AgentInfo_ContainerInfo{"a": {MountPoint: line}}
		}),
	} {
		t.Run(want, func(t *testing.T) {
			t.Parallel()
			r := newFixture(t, Options{})
			populate(r)
			r.mustApply(cmdArriveClient("bob"))
			r.mustApply(&commandv1.Command{Op: &commandv1.Command_Depart{Depart: &commandv1.Depart{SessionId: "agent:w1"}}})
			r.mustApply(cmdArriveAgent(agentInfo("web", "w1")))
			res := r.applyOne(c)
			if res.GetReason() != ReasonTooLarge || res.GetCode() != commandv1.Code_CODE_INVALID_ARGUMENT || !strings.Contains(res.GetMessage(), want) {
				t.Errorf("unexpected result: %v", compact(res))
			}
		})
	}
}

func TestOversizedIgnoresMapOrder(t *testing.T) {
	t.Parallel()
	line := strings.Repeat("x", maxLine+1)
	seen := map[string]bool{}
	for range 50 {
		seen[newEncoder().oversized((&commandv1.AgentInfo{Containers: map[string]*commandv1.AgentInfo_ContainerInfo{
			"a": {MountPoint: line}, "b": {Mounts: map[string]int32{line: 1}}, "c": {MountPoint: line, Mounts: map[string]int32{line: 1}}, "d": {},
		}}).ProtoReflect())] = true
	}
	if len(seen) != 1 || seen[""] {
		t.Errorf("oversized() returned %v, want one nonempty value", seen)
	}
}

func TestEnvironmentTooLarge(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	populate(r)
	r.mustApply(cmdDepart("agent:w1"))
	r.mustApply(cmdArriveAgent(agentInfo("web", "w1")))
	big := strings.Repeat("x", maxAgentBytes+1)
	sealed := make([]byte, maxSealedBytes+1)
	own, contained, closed := agentInfo("web", "w2"), agentInfo("web", "w2"), cmdArriveAgent(agentInfo("web", "w2"))
	own.Environment = map[string]string{"BIG": big}
	contained.Containers = map[string]*commandv1.AgentInfo_ContainerInfo{"app": {Environment: map[string]string{"BIG": big}}}
	closed.GetArriveAgent().SealedEnvironments = sealed
	review := cmdReview("agent:w1", "alice:one", 1)
	review.GetReviewIntercept().SealedEnvironment = sealed
	for name, c := range map[string]*commandv1.Command{
		"agent": cmdArriveAgent(own), "container": cmdArriveAgent(contained), "sealed": closed, "intercept": review,
	} {
		if res := r.applyOne(c); !strings.HasPrefix(res.GetMessage(), "an environment of") || res.GetCode() != commandv1.Code_CODE_INVALID_ARGUMENT {
			t.Errorf("%s: %v", name, compact(res))
		}
	}
	r.mustApply(cmdArriveAgent(agentInfo("web", "w2")))
}

func TestSealedEnvironmentsAreOpaque(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	populate(r)
	again := cmdArriveAgent(agentInfo("web", "w1"))
	again.GetArriveAgent().SealedEnvironments = []byte("one")
	r.mustApply(again)
	r.mustApply(cmdDepart("agent:w1"))
	again = cmdArriveAgent(agentInfo("web", "w1"))
	again.GetArriveAgent().SealedEnvironments = []byte("two")
	if got := string(r.mustApply(again).GetSession().GetSealedEnvironments()); got != "two" {
		t.Errorf("sealed environments = %q, want \"two\"", got)
	}
	review := cmdReview("agent:w1", "alice:one", 1)
	review.GetReviewIntercept().Review.Environment = nil
	review.GetReviewIntercept().SealedEnvironment = []byte("three")
	r.mustApply(review)
	row, _ := r.m.Root().Intercept("alice:one")
	if string(row.GetSealedEnvironment()) != "three" || len(row.GetEnvironment()) != 0 {
		t.Errorf("intercept = %v, want only a sealed environment", compact(row))
	}
	checkSameState(t, r.m.Root(), restoreFixture(t, snapshotOf(t, r.m)).m.Root())
}

func TestReviewMessageIsTruncated(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	populate(r)
	r.mustApply(cmdDepart("agent:w1"))
	r.mustApply(cmdArriveAgent(agentInfo("web", "w1")))
	c := cmdReview("agent:w1", "alice:one", commandv1.Disposition_DISPOSITION_AGENT_ERROR)
	c.GetReviewIntercept().GetReview().Message = strings.Repeat("\u00e9", maxLine)
	if got := r.mustApply(c).GetIntercept(); len(got.GetMessage()) != maxLine || got.GetDisposition() != commandv1.Disposition_DISPOSITION_AGENT_ERROR {
		t.Errorf("got a %d-byte message and %v, want maxLine bytes and AGENT_ERROR", len(got.GetMessage()), got.GetDisposition())
	}
}

func TestTruncatedTextIsACopy(t *testing.T) {
	t.Parallel()
	long := strings.Repeat("x", 128<<10)
	if unsafe.StringData(truncate(long, maxAuditDetail)) == unsafe.StringData(long) {
		t.Error("the truncated text keeps its source in memory")
	}
}
