package fsm

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"strings"

	"trivet/proto/tricorder/deployer"
	commandv1 "trivet/proto/trivet/command/v1"
	modulev1 "trivet/proto/trivet/module/v1"
)

// digestOf expands a short name to a digest. Hexadecimal names are padded with
// zeros so that they stay recognizable; others are hashed.
func digestOf(name string) string {
	if name == "" || strings.HasPrefix(name, digestPrefix) {
		return name
	}
	if strings.Trim(name, "0123456789abcdef") != "" {
		sum := sha256.Sum256([]byte(name))
		name = hex.EncodeToString(sum[:])
	}
	return digestPrefix + name + strings.Repeat("0", digestHexDigits-len(name))
}

func cmdPutBundle(module, digest string) *commandv1.Command {
	return &commandv1.Command{Op: &commandv1.Command_PutBundle{PutBundle: &commandv1.PutBundle{
		Digest: digestOf(digest), Size: 10, Module: module, Version: "1.0.0",
	}}}
}

// deploy starts a single-wave rollout and completes it without involving nodes.
// It returns the result of the last command applied.
func deploy(apply func(*commandv1.Command) *commandv1.Result, start *commandv1.Command) *commandv1.Result {
	res := apply(start)
	if res.GetRollout() == nil {
		return res
	}
	return apply(cmdAdvance(res.GetRollout(), false))
}

// dueNodes returns the nodes that have a pending assignment for module.
func dueNodes(root *Root, module string) []string {
	var nodes []string
	for node := range root.Nodes {
		if _, due := root.PendingAssignment(module, node.GetName()); due {
			nodes = append(nodes, node.GetName())
		}
	}
	return nodes
}

func cmdUndeploy(module string) *commandv1.Command {
	return &commandv1.Command{Op: &commandv1.Command_UndeployModule{UndeployModule: &commandv1.UndeployModule{Name: module}}}
}

func cmdDeleteModule(module string) *commandv1.Command {
	return &commandv1.Command{Op: &commandv1.Command_DeleteModule{DeleteModule: &commandv1.DeleteModule{Name: module}}}
}

func cmdAssign(module string, generation uint64, digest string, nodes ...string) *commandv1.Command {
	return &commandv1.Command{Op: &commandv1.Command_AssignInstances{AssignInstances: &commandv1.AssignInstances{
		Module: module, Generation: generation, Digest: digestOf(digest), Nodes: nodes,
	}}}
}

func cmdReportInstance(module, node string, generation uint64, state deployer.ModuleInstanceState) *commandv1.Command {
	return &commandv1.Command{Op: &commandv1.Command_ReportInstance{ReportInstance: &commandv1.ReportInstance{
		Module: module, Node: node, Generation: generation, State: state,
	}}}
}

func cmdReset(row *commandv1.InstanceRow) *commandv1.Command {
	return &commandv1.Command{Op: &commandv1.Command_ResetInstances{ResetInstances: &commandv1.ResetInstances{
		Module: row.GetModule(),
		Items:  []*commandv1.ResetInstances_Item{{Node: row.GetNode(), SeenModifyRevision: row.GetModifyRevision()}},
	}}}
}

func cmdStartRollout(module, digest string, waves ...uint32) *commandv1.Command {
	return &commandv1.Command{Op: &commandv1.Command_StartRollout{StartRollout: &commandv1.StartRollout{
		Module: module, Digest: digestOf(digest), Waves: waves,
	}}}
}

func cmdAdvance(row *commandv1.RolloutRow, back bool) *commandv1.Command {
	return &commandv1.Command{Op: &commandv1.Command_AdvanceRollout{AdvanceRollout: &commandv1.AdvanceRollout{
		Id: row.GetId(), SeenModifyRevision: row.GetModifyRevision(),
		Step: map[bool]commandv1.AdvanceRollout_Step{true: commandv1.AdvanceRollout_STEP_ROLL_BACK}[back],
	}}}
}

// Script verbs. Omitted generations and revisions default to the current ones.

func (in *interpreter) putBundle(a arguments) *commandv1.Command {
	c := cmdPutBundle(a.pos(0), a.pos(1))
	op := c.GetPutBundle()
	op.Version, op.Size = a.get("v", "1.0.0"), number(a.get("size", "10"))
	op.Signer = a.get("signer", "")
	if op.Signer != "" {
		op.Signature = []byte("signed")
	}
	return c
}

// labels parses the arguments of the form name=KEY:VALUE.
func labels(a arguments, name string) map[string]string {
	var out map[string]string
	for _, arg := range a.named[name] {
		if out == nil {
			out = make(map[string]string)
		}
		key, value, _ := strings.Cut(arg, ":")
		out[key] = value
	}
	return out
}

func (in *interpreter) deploy(a arguments) string {
	defer func(identity string) { in.identity = identity }(in.identity)
	return in.formatResult(deploy(func(c *commandv1.Command) *commandv1.Result {
		if c.GetAdvanceRollout() != nil {
			in.identity = "" // the leader
		}
		return in.applyOne(c)
	}, in.startRollout(a)))
}

func (in *interpreter) setNodePresence(a arguments) *commandv1.Command {
	return &commandv1.Command{Op: &commandv1.Command_SetNodePresence{SetNodePresence: &commandv1.SetNodePresence{
		Absent: a.named["absent"], Present: a.named["present"],
	}}}
}

func (in *interpreter) undeploy(a arguments) *commandv1.Command {
	c := cmdUndeploy(a.pos(0))
	c.GetUndeployModule().EndedGeneration = number(a.get("ended", "0"))
	return c
}

func (in *interpreter) deleteModule(a arguments) *commandv1.Command { return cmdDeleteModule(a.pos(0)) }

// assign takes MODULE BUNDLE NODE..., where the bundle "nothing" stops the module.
func (in *interpreter) assign(a arguments) *commandv1.Command {
	m, _ := in.m.Root().Module(a.pos(0))
	c := cmdAssign(a.pos(0), m.GetGeneration(), strings.TrimPrefix(a.pos(1), "nothing"), a.positional[2:]...)
	if g := a.get("gen", ""); g != "" {
		c.GetAssignInstances().Generation = number(g)
	}
	c.GetAssignInstances().Scope = scopeOf(a)
	return c
}

func (in *interpreter) reportInstance(a arguments) *commandv1.Command {
	i, _ := in.m.Root().Instance(a.pos(0), a.pos(1))
	c := cmdReportInstance(a.pos(0), a.pos(1), i.GetGeneration(), deployer.ModuleInstanceState(enum(deployer.ModuleInstanceState_value, "", a.pos(2))))
	if g := a.get("gen", ""); g != "" {
		c.GetReportInstance().Generation = number(g)
	}
	c.GetReportInstance().Message = a.get("message", "")
	return c
}

// reset takes MODULE NODE[@REVISION]...
func (in *interpreter) reset(a arguments) *commandv1.Command {
	op := &commandv1.ResetInstances{Module: a.pos(0)}
	for _, arg := range a.positional[1:] {
		node, seen, ok := strings.Cut(arg, "@")
		i, _ := in.m.Root().Instance(a.pos(0), node)
		item := &commandv1.ResetInstances_Item{Node: node, SeenModifyRevision: i.GetModifyRevision()}
		if ok {
			item.SeenModifyRevision = number(seen)
		}
		op.Items = append(op.Items, item)
	}
	return &commandv1.Command{Op: &commandv1.Command_ResetInstances{ResetInstances: op}}
}

func (in *interpreter) startRollout(a arguments) *commandv1.Command {
	c := cmdStartRollout(a.pos(0), a.pos(1))
	op := c.GetStartRollout()
	for _, w := range a.named["wave"] {
		op.Waves = append(op.Waves, uint32(number(w)))
	}
	op.FailureThreshold = uint32(number(a.get("threshold", "0")))
	op.BakeTime = int64(duration(a.get("bake", "0")))
	op.Selector, op.Preflight, op.Rollback = labels(a, "on"), a.has("preflight"), a.has("rollback")
	op.Scope = scopeOf(a)
	if d := a.get("for", ""); d != "" {
		op.Duration = new(int64(duration(d)))
	}
	return c
}

// scopeOf parses ns=NAME and w=NAME. The flag "everywhere" gives an empty scope.
func scopeOf(a arguments) *modulev1.Scope {
	if len(a.named["ns"])+len(a.named["w"]) == 0 && !a.has("everywhere") {
		return nil
	}
	return &modulev1.Scope{Namespaces: a.named["ns"], Workloads: a.named["w"]}
}

// putQuestion takes ID MODULE. Without for=DURATION, it is a renewal.
func (in *interpreter) putQuestion(a arguments) *commandv1.Command {
	return &commandv1.Command{Op: &commandv1.Command_PutQuestion{PutQuestion: &commandv1.PutQuestion{
		Id: a.pos(0), Module: a.pos(1), Params: labels(a, "param"), Scope: scopeOf(a), Nodes: a.named["node"],
		Duration: int64(duration(a.get("for", "0"))),
	}}}
}

func (in *interpreter) endQuestion(a arguments) *commandv1.Command {
	op := &commandv1.EndQuestion{Id: a.pos(0)}
	if seen := a.get("seen", ""); seen != "" {
		op.SeenModifyRevision = new(number(seen))
	}
	return &commandv1.Command{Op: &commandv1.Command_EndQuestion{EndQuestion: op}}
}

func (in *interpreter) reportPreflight(a arguments) *commandv1.Command {
	return &commandv1.Command{Op: &commandv1.Command_ReportPreflight{ReportPreflight: &commandv1.ReportPreflight{
		Rollout: a.pos(0), Node: a.pos(1), Problem: a.get("problem", ""),
	}}}
}

func (in *interpreter) reportCounts(a arguments) *commandv1.Command {
	rollout, _ := in.m.Root().UnfinishedRollout(a.pos(0))
	i, _ := in.m.Root().Instance(a.pos(0), a.pos(1))
	return &commandv1.Command{Op: &commandv1.Command_ReportCounts{ReportCounts: &commandv1.ReportCounts{
		Module: a.pos(0), Node: a.pos(1), Generation: i.GetGeneration(), Round: number(a.get("round", fmt.Sprint(rollout.GetCountsRound()))),
		Counts:         &modulev1.Counts{Nodes: 1, Events: number(a.get("events", "0"))},
		PreviousDigest: digestOf(a.get("after", "a")), Previous: &modulev1.Counts{Events: 7},
	}}}
}

func (in *interpreter) controlRollout(a arguments) *commandv1.Command {
	return &commandv1.Command{Op: &commandv1.Command_ControlRollout{ControlRollout: &commandv1.ControlRollout{
		Id: a.pos(0), State: commandv1.RolloutState(enum(commandv1.RolloutState_value, "ROLLOUT_STATE_", a.pos(1))), Message: a.get("reason", ""),
	}}}
}

func (in *interpreter) advanceRollout(a arguments) *commandv1.Command {
	row, _ := in.m.Root().Rollout(a.pos(0))
	c := cmdAdvance(row, a.has("back"))
	c.GetAdvanceRollout().Id, c.GetAdvanceRollout().Message = a.pos(0), a.get("reason", "")
	if step := a.get("step", ""); step != "" {
		c.GetAdvanceRollout().Step = commandv1.AdvanceRollout_Step(enum(commandv1.AdvanceRollout_Step_value, "STEP_", step))
	}
	if s := a.get("seen", ""); s != "" {
		c.GetAdvanceRollout().SeenModifyRevision = number(s)
	}
	return c
}

func (in *interpreter) due(a arguments) string {
	root := in.m.Root()
	text := "due: " + strings.Join(dueNodes(root, a.pos(0)), " ")
	if rollout, ok := root.UnfinishedRollout(a.pos(0)); ok {
		text += "; in the rollout:"
		for node, reached := range root.PendingNodes(rollout) {
			text += " " + node
			if reached {
				text += " (again)"
			}
		}
	}
	return text
}

func (in *interpreter) progress(a arguments) string {
	row, _ := in.m.Root().Rollout(a.pos(0))
	return fmt.Sprintf("%+v", in.m.Root().Progress(row))
}
