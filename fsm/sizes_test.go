package fsm

import (
	"strings"
	"testing"
	"unsafe"

	"trivet/internal/stringsx"
	commandv1 "trivet/proto/trivet/command/v1"
)

// TestInputSizeLimits exceeds one limit at a time.
func TestInputSizeLimits(t *testing.T) {
	t.Parallel()
	name, huge := strings.Repeat("x", maxText+1), strings.Repeat("x", maxReviewBytes)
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
	review := func(change func(*commandv1.Review)) *commandv1.Command {
		c := cmdReview("agent:w1", "alice:one", 1)
		change(c.GetReviewIntercept().GetReview())
		return c
	}
	for want, c := range map[string]*commandv1.Command{
		"name of 513 bytes":     client(func(i *commandv1.ClientInfo) { i.Name = name }),
		"pod UID of 513 bytes":  agent(func(i *commandv1.AgentInfo) { i.PodUid = name }),
		"agent information of":  agent(func(i *commandv1.AgentInfo) { i.Kind = huge }),
		"intercept of":          intercept(func(s *commandv1.InterceptSpec) { s.ServiceUid = huge }),
		"review of":             review(func(r *commandv1.Review) { r.MountPoint = huge }),
		"node information of":   {Op: &commandv1.Command_PutNode{PutNode: &commandv1.PutNode{Node: &commandv1.NodeRow{Name: "n", Kernel: huge}}}},
		"identity of 513 bytes": {Op: &commandv1.Command_PutIdentity{PutIdentity: &commandv1.PutIdentity{Uri: name}}},
		"boot id of 513 bytes":  {Op: &commandv1.Command_PutServer{PutServer: &commandv1.PutServer{Server: &commandv1.ServerRow{Id: "s", BootId: name}}}},
		"policy of": {Op: &commandv1.Command_PutPolicy{PutPolicy: &commandv1.PutPolicy{
			Policy: &commandv1.PolicyRow{Name: "p", Identities: []string{huge}},
		}}},
		"session id of 513 bytes": {Op: &commandv1.Command_ArriveAgent{ArriveAgent: &commandv1.ArriveAgent{
			Info: agentInfo("web", ""), SessionId: "agent:" + name,
		}}},
		"client information of 16": client(func(i *commandv1.ClientInfo) {
			i.ProtoReflect().SetUnknown([]byte("\x9a\x06\x80\x80\x01" + strings.Repeat("x", 16<<10)))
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
	want := strings.Repeat("\u00e9", (maxLine-len("…"))/2) + "…"
	if got := r.mustApply(c).GetIntercept(); got.GetMessage() != want || got.GetDisposition() != commandv1.Disposition_DISPOSITION_AGENT_ERROR {
		t.Errorf("got a %d-byte message and %v, want %d bytes and AGENT_ERROR", len(got.GetMessage()), got.GetDisposition(), len(want))
	}
}

func TestTruncatedTextIsACopy(t *testing.T) {
	t.Parallel()
	long := strings.Repeat("x", 128<<10)
	if unsafe.StringData(stringsx.Truncate(long, maxAuditDetail)) == unsafe.StringData(long) {
		t.Error("the truncated text keeps its source in memory")
	}
}
