package fsm

import (
	"crypto/sha256"
	"fmt"
	"iter"
	"strconv"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	commandv1 "trivet/proto/trivet/command/v1"
)

// interpreter runs the steps of one script.
type interpreter struct {
	*fixture
	cursor  *Cursor
	verbs   map[string]func(arguments) string
	audited []string
}

func newInterpreter(t *testing.T) *interpreter {
	in := &interpreter{fixture: newFixture(t, Options{RingSize: 64})}
	in.cursor = in.m.WatchFrom(in.m.Root())
	command := func(build func(arguments) *commandv1.Command) func(arguments) string {
		return func(a arguments) string { return in.apply(a, build(a)) }
	}
	in.verbs = map[string]func(arguments) string{
		"as":      in.as,
		"wait":    in.wait,
		"term":    in.newTerm,
		"rows":    in.rows,
		"index":   in.indexed,
		"info":    in.info,
		"check":   in.check,
		"resolve": in.resolve,
		"writers": in.writers,

		"init":           command(in.initCluster),
		"server":         command(in.putServer),
		"put":            command(in.putConfig),
		"delete":         command(in.deleteConfig),
		"identity":       command(in.putIdentity),
		"token":          command(in.createToken),
		"enroll":         command(in.consumeToken),
		"revoke":         command(in.revokeToken),
		"arrive-client":  command(in.arriveClient),
		"arrive-agent":   command(in.arriveAgent),
		"depart":         command(in.depart),
		"expire":         command(in.expire),
		"absent":         command(in.absent),
		"set-generation": command(in.setGeneration),
		"create":         command(in.create),
		"remove":         command(in.remove),
		"review":         command(in.review),
		"set":            command(in.set),
		"put-node":       command(in.putNode),
		"drain-node":     command(in.drainNode),
		"complete-drain": command(in.completeDrain),
		"sandboxes":      command(in.reportSandboxes),
		"remove-node":    command(in.removeNode),
		"report":         command(in.report),
		"hold-workload":  command(in.holdWorkload),
		"sync-workload":  command(in.syncWorkload),
		"drop-workload":  command(in.dropWorkload),
		"ensure-agent":   command(in.ensureAgent),
		"uninstall":      command(in.uninstall),
		"remove-server":  command(in.removeServer),
		"key":            command(in.putKey),
		"policy":         command(in.putPolicy),
		"delete-policy":  command(in.deletePolicy),
		"limits":         command(in.setLimits),
		"audit":          in.audit,
		"bundle":         command(in.putBundle),
		"deploy":         in.deploy,
		"presence":       command(in.setNodePresence),
		"tick": command(func(arguments) *commandv1.Command {
			return &commandv1.Command{Op: &commandv1.Command_Tick{Tick: new(commandv1.Tick)}}
		}),
		"raise-epoch": command(func(a arguments) *commandv1.Command {
			return &commandv1.Command{Op: &commandv1.Command_RaiseEpoch{RaiseEpoch: &commandv1.RaiseEpoch{Epoch: number(a.pos(0))}}}
		}),
		"stage": command(func(a arguments) *commandv1.Command {
			part := &commandv1.StagePart{Upload: a.pos(0), Number: uint32(number(a.pos(1))), Data: []byte(a.pos(2))}
			return &commandv1.Command{Op: &commandv1.Command_StagePart{StagePart: part}}
		}),
		"restore-state": command(func(a arguments) *commandv1.Command {
			op := &commandv1.RestoreState{Upload: a.pos(0), IfRestoreEpoch: number(a.pos(1))}
			return &commandv1.Command{Op: &commandv1.Command_RestoreState{RestoreState: op}}
		}),
		"undeploy":      command(in.undeploy),
		"delete-module": command(in.deleteModule),
		"assign":        command(in.assign),
		"result":        command(in.reportInstance),
		"reset":         command(in.reset),
		"rollout":       command(in.startRollout),
		"control":       command(in.controlRollout),
		"advance":       command(in.advanceRollout),
		"preflight":     command(in.reportPreflight),
		"counts":        command(in.reportCounts),
		"ask":           command(in.putQuestion),
		"end-question":  command(in.endQuestion),
		"due":           in.due,
		"progress":      in.progress,
		"nothing":       command(func(arguments) *commandv1.Command { return &commandv1.Command{} }),
	}
	return in
}

func (in *interpreter) run(line string) string {
	a, err := parseArguments(line)
	if err != nil {
		return err.Error()
	}
	verb, ok := in.verbs[a.verb]
	if !ok {
		return "unknown verb " + a.verb
	}
	return verb(a)
}

// apply applies a command and formats its result and events. Every command accepts
// req=writer:number:lowest[:digest], term=N and id=ID.
func (in *interpreter) apply(a arguments, c *commandv1.Command) string {
	if req := a.get("req", ""); req != "" {
		parts := strings.Split(req, ":")
		c.RequestId = &commandv1.RequestId{
			Writer: parts[0], Number: number(parts[1]), Lowest: number(parts[2]),
		}
		if len(parts) > 3 {
			c.RequestId.PayloadDigest = []byte(parts[3])
		}
	}
	c.ExpectedTerm = number(a.get("term", "0"))
	if id := a.get("id", ""); id != "" {
		c.StampedId = id
	}
	res := in.applyOne(c)
	in.noteAudit(in.identity, res)
	return in.formatResult(res)
}

func (in *interpreter) formatResult(res *commandv1.Result) string {
	var out strings.Builder
	fmt.Fprintf(&out, "%d %s", res.GetRevision(), strings.TrimPrefix(res.GetCode().String(), "CODE_"))
	for _, text := range []string{res.GetReason(), res.GetMessage()} {
		if text != "" {
			out.WriteString(" " + text)
		}
	}
	if res.GetRepeated() {
		out.WriteString(" (repeated)")
	}
	if h := res.GetHint(); h != "" {
		out.WriteString("\n  hint: " + h)
	}
	batch := in.cursor.Next()
	for _, e := range batch.Events {
		fmt.Fprintf(&out, "\n  %d %v %v %s", e.Revision, e.Op, e.Table, e.Key)
		if e.New != nil {
			fmt.Fprintf(&out, " %s", formatChange(e))
		}
	}
	return out.String()
}

// formatChange formats a new row, or the changed fields of an existing one.
func formatChange(e Event) string {
	if e.Old == nil {
		return compact(e.New)
	}
	var parts []string
	before, after := e.Old.ProtoReflect(), e.New.ProtoReflect()
	fields := after.Descriptor().Fields()
	for i := range fields.Len() {
		fd := fields.Get(i)
		if before.Has(fd) == after.Has(fd) && before.Get(fd).Equal(after.Get(fd)) {
			continue
		}
		one := after.New()
		if after.Has(fd) {
			one.Set(fd, after.Get(fd))
		}
		if text := compactMessage(one); text != "" {
			parts = append(parts, text)
		} else {
			parts = append(parts, string(fd.Name())+"=")
		}
	}
	return "~ " + strings.Join(parts, " ")
}

func number(s string) uint64 {
	n, err := strconv.ParseUint(s, 10, 64)
	if err != nil {
		panic(err)
	}
	return n
}

func integer(s string) int32 {
	n, err := strconv.ParseInt(s, 10, 32)
	if err != nil {
		panic(err)
	}
	return int32(n)
}

func duration(s string) time.Duration {
	d, err := time.ParseDuration(s)
	if err != nil {
		panic(err)
	}
	return d
}

func pairs(list []string) map[string]string {
	if len(list) == 0 {
		return nil
	}
	out := map[string]string{}
	for _, item := range list {
		key, value, _ := strings.Cut(item[1:], ":") // a reserved header starts with a colon
		out[item[:1]+key] = value
	}
	return out
}

func enum(values map[string]int32, prefix, name string) int32 {
	n, ok := values[prefix+strings.ToUpper(name)]
	if !ok {
		panic("unknown value " + name)
	}
	return n
}

// Verbs that set the caller, time and term.

func (in *interpreter) as(a arguments) string {
	in.identity = a.pos(0)
	if in.identity == "leader" {
		in.identity = ""
	}
	return ""
}

func (in *interpreter) wait(a arguments) string {
	in.advance(duration(a.pos(0)))
	return ""
}

func (in *interpreter) newTerm(a arguments) string {
	in.term = number(a.pos(0))
	return ""
}

// Verbs that read the state.

func (in *interpreter) rows(a arguments) string {
	root := in.m.Root()
	switch a.pos(0) {
	case "sessions":
		return list(root.Sessions)
	case "intercepts":
		return list(root.Intercepts)
	case "nodes":
		return list(root.Nodes)
	case "workloads":
		return list(root.Workloads)
	case "configs":
		return list(root.Configs)
	case "identities":
		return list(root.Identities)
	case "tokens":
		return list(root.Tokens)
	case "servers":
		return list(root.Servers)
	case "keys":
		return list(root.Keys)
	case "policies":
		return list(root.Policies)
	case "bundles":
		return list(root.Bundles)
	case "modules":
		return list(root.Modules)
	case "instances":
		return list(root.Instances)
	case "rollouts":
		return list(root.Rollouts)
	case "preflights":
		return list(root.Preflights)
	case "questions":
		return list(root.Questions)
	case "meta":
		return compact(root.Meta())
	}
	return "unknown table"
}

func list[R proto.Message](rows iter.Seq[R]) string {
	var out []string
	for row := range rows {
		out = append(out, compact(row))
	}
	return strings.Join(out, "\n")
}

func (in *interpreter) indexed(a arguments) string {
	root := in.m.Root()
	var ids []string
	switch a.pos(0) {
	case "agents-of":
		for row := range root.AgentsOf(a.pos(1), a.pos(2)) {
			ids = append(ids, row.GetId())
		}
	case "sessions-of":
		for row := range root.SessionsOf(a.pos(1)) {
			ids = append(ids, row.GetId())
		}
	case "intercepts-of":
		for row := range root.InterceptsOf(a.pos(1)) {
			ids = append(ids, row.GetId())
		}
	case "intercepts-for":
		for row := range root.InterceptsFor(a.pos(1), a.pos(2)) {
			ids = append(ids, row.GetId())
		}
	case "workloads-on":
		for row := range root.WorkloadsOn(a.pos(1)) {
			ids = append(ids, workloadKind.key(row))
		}
	}
	return strings.Join(ids, " ")
}

func (in *interpreter) info(a arguments) string {
	row, ok := in.m.Root().Intercept(a.pos(0))
	if !ok {
		return "no such intercept"
	}
	d, visible := AgentView(row)
	return fmt.Sprintf("agent: %s visible=%v\nowner: %s", DispositionName(d), visible, compact(row))
}

func (in *interpreter) check(a arguments) string {
	c := in.m.Root().CheckConflict(spec(a), a.pos(0), in.now)
	if c == nil {
		return "no conflict"
	}
	return c.Message() + "\nhint: " + c.Hint()
}

func (in *interpreter) resolve(a arguments) string {
	row, _ := in.m.Root().Workload(a.pos(0), a.pos(1))
	container, port, err := resolvePort(row, "", a.pos(2))
	if err != nil {
		return err.Error()
	}
	return container + " " + compact(port)
}

func (in *interpreter) writers(arguments) string {
	var out []string
	root := in.m.Root()
	for w := range root.writers.all {
		var numbers []string
		root.resultsOf(w.key(), func(a *storedResult) bool {
			numbers = append(numbers, fmt.Sprintf("%d:%s", a.number,
				strings.TrimPrefix(a.result.GetCode().String(), "CODE_")))
			return true
		})
		out = append(out, fmt.Sprintf("%q of %q lowest=%d used=T+%v answers=%v",
			w.name, w.identity, w.lowest, time.Duration(w.usedAt-epoch), numbers))
	}
	return strings.Join(out, "\n")
}

// Verbs that build commands.

func (in *interpreter) initCluster(a arguments) *commandv1.Command {
	key := sha256.Sum256([]byte(a.get("key", "key")))
	return &commandv1.Command{Op: &commandv1.Command_InitCluster{InitCluster: &commandv1.InitCluster{
		ClusterId: a.pos(0), DedupeKey: key[:number(a.get("size", "32"))],
	}}}
}

func (in *interpreter) putServer(a arguments) *commandv1.Command {
	return &commandv1.Command{Op: &commandv1.Command_PutServer{PutServer: &commandv1.PutServer{
		Server: &commandv1.ServerRow{
			Id: a.pos(0), BootId: a.pos(1), Name: a.get("name", ""), CommandVersion: 1,
		},
		IfModifyRevision: revisionCondition(a),
	}}}
}

func revisionCondition(a arguments) *uint64 {
	if s := a.get("if", ""); s != "" {
		return proto.Uint64(number(s))
	}
	return nil
}

func (in *interpreter) putConfig(a arguments) *commandv1.Command {
	value := a.pos(1)
	if n := number(a.get("size", "0")); n > 0 {
		value = strings.Repeat("x", int(n))
	}
	return &commandv1.Command{Op: &commandv1.Command_PutConfig{PutConfig: &commandv1.PutConfig{
		Key: a.pos(0), Value: []byte(value), IfModifyRevision: revisionCondition(a),
	}}}
}

func (in *interpreter) deleteConfig(a arguments) *commandv1.Command {
	return &commandv1.Command{Op: &commandv1.Command_DeleteConfig{DeleteConfig: &commandv1.DeleteConfig{
		Key: a.pos(0), IfModifyRevision: revisionCondition(a),
	}}}
}

func (in *interpreter) putIdentity(a arguments) *commandv1.Command {
	return &commandv1.Command{Op: &commandv1.Command_PutIdentity{PutIdentity: &commandv1.PutIdentity{
		Uri: a.pos(0), Denied: a.has("denied"), Reason: a.get("reason", ""),
	}}}
}

func secretHash(secret string) []byte {
	sum := sha256.Sum256([]byte(secret))
	return sum[:]
}

func (in *interpreter) createToken(a arguments) *commandv1.Command {
	return &commandv1.Command{Op: &commandv1.Command_CreateToken{CreateToken: &commandv1.CreateToken{
		Id: a.pos(0), SecretHash: secretHash(a.get("secret", "secret"))[:number(a.get("size", "32"))],
		Role: a.get("role", ""), NameGlob: a.get("names", "*"), Uses: uint32(number(a.get("uses", "1"))),
		Ttl: int64(duration(a.get("for", "1h"))),
	}}}
}

func (in *interpreter) consumeToken(a arguments) *commandv1.Command {
	return &commandv1.Command{Op: &commandv1.Command_ConsumeToken{ConsumeToken: &commandv1.ConsumeToken{
		Id: a.pos(0), SecretHash: secretHash(a.get("secret", "secret")), Role: a.get("role", ""),
		Name: a.get("name", ""), KeyDigest: []byte(a.get("key", "")),
	}}}
}

func (in *interpreter) revokeToken(a arguments) *commandv1.Command {
	return &commandv1.Command{Op: &commandv1.Command_RevokeToken{RevokeToken: &commandv1.RevokeToken{
		Id: a.pos(0),
	}}}
}

func (in *interpreter) arriveClient(a arguments) *commandv1.Command {
	return &commandv1.Command{
		StampedId: a.pos(0),
		Op: &commandv1.Command_ArriveClient{ArriveClient: &commandv1.ArriveClient{
			Info: &commandv1.ClientInfo{
				Name: a.get("name", a.pos(0)), InstallId: a.get("install", "i"),
				Product: a.get("product", "telepresence"), Version: a.get("client-version", "2.14.0"),
			},
			Upstream: a.has("upstream"),
		}},
	}
}

func (in *interpreter) arriveAgent(a arguments) *commandv1.Command {
	info := &commandv1.AgentInfo{
		Name: a.pos(0), Namespace: a.get("ns", "default"), PodUid: a.get("uid", ""),
		PodName: a.get("pod", "pod-"+a.get("uid", "")), PodIp: a.get("ip", ""),
		ApiPort: integer(a.get("api", "0")), Product: a.get("product", "telepresence"),
		Version: a.get("agent-version", "1"),
	}
	for m := range strings.SplitSeq(a.get("mechanisms", "tcp"), ",") {
		name, version, ok := strings.Cut(m, "@")
		if !ok {
			version = "1"
		}
		product := "telepresence"
		if name == "unmade" {
			product = ""
		}
		if name != "none" {
			info.Mechanisms = append(info.Mechanisms, &commandv1.AgentInfo_Mechanism{
				Name: name, Product: product, Version: version,
			})
		}
	}
	return &commandv1.Command{Op: &commandv1.Command_ArriveAgent{ArriveAgent: &commandv1.ArriveAgent{
		Info: info, SessionId: a.get("session", ""), Upstream: a.has("upstream"),
	}}}
}

func (in *interpreter) depart(a arguments) *commandv1.Command { return cmdDepart(a.pos(0)) }

// expire takes sessions as ID or ID@REVISION.
func (in *interpreter) expire(a arguments) *commandv1.Command {
	op := &commandv1.ExpireSessions{}
	for _, arg := range a.positional {
		id, seen, ok := strings.Cut(arg, "@")
		item := &commandv1.ExpireSessions_Item{SessionId: id}
		if ok {
			item.SeenModifyRevision = number(seen)
		} else if row, ok := in.m.Root().Session(id); ok {
			item.SeenModifyRevision = row.GetModifyRevision()
		}
		op.Items = append(op.Items, item)
	}
	return &commandv1.Command{Op: &commandv1.Command_ExpireSessions{ExpireSessions: op}}
}

func (in *interpreter) absent(a arguments) *commandv1.Command { return cmdPresence(a.positional, nil) }

func (in *interpreter) setGeneration(a arguments) *commandv1.Command {
	return &commandv1.Command{Op: &commandv1.Command_SetGeneration{SetGeneration: &commandv1.SetGeneration{
		SessionId:  a.pos(0),
		Generation: commandv1.Generation(enum(commandv1.Generation_value, "GENERATION_", a.pos(1))),
	}}}
}

// spec builds an intercept spec from SESSION NAME and options.
func spec(a arguments) *commandv1.InterceptSpec {
	return &commandv1.InterceptSpec{
		Name: a.pos(1), Client: a.get("client", a.pos(0)), Workload: a.get("agent", "hello"),
		Namespace: a.get("ns", "default"), Mechanism: a.get("mechanism", "tcp"),
		TargetHost: a.get("host", ""), ContainerPort: integer(a.get("cport", "0")),
		PortIdentifier: a.get("port", ""), Protocol: a.get("protocol", ""),
		ContainerName: a.get("container", ""), HeaderFilters: pairs(a.named["header"]),
		PathFilters: a.named["path"], PodPorts: a.named["pod-port"],
		Carriers: a.has("carriers"), Wiretap: a.has("wiretap"), Replace: a.has("replace"), NoDefaultPort: a.has("no-default-port"),
		ServiceName: a.get("only-service", ""), OnlyServicePods: a.get("only-service", "") != "", Reconnect: a.has("reconnect"),
	}
}

func (in *interpreter) create(a arguments) *commandv1.Command {
	return &commandv1.Command{Op: &commandv1.Command_CreateIntercept{CreateIntercept: &commandv1.CreateIntercept{
		SessionId: a.pos(0), Spec: spec(a), Force: a.has("force"),
		Lease: int64(duration(a.get("lease", "0"))),
	}}}
}

func (in *interpreter) remove(a arguments) *commandv1.Command {
	return &commandv1.Command{Op: &commandv1.Command_RemoveIntercept{RemoveIntercept: &commandv1.RemoveIntercept{
		SessionId: a.pos(0), Name: a.pos(1), Id: a.get("intercept", ""),
	}}}
}

func disposition(s string) commandv1.Disposition {
	return commandv1.Disposition(enum(commandv1.Disposition_value, "DISPOSITION_", s))
}

func (in *interpreter) review(a arguments) *commandv1.Command {
	return &commandv1.Command{Op: &commandv1.Command_ReviewIntercept{ReviewIntercept: &commandv1.ReviewIntercept{
		Review: &commandv1.Review{
			SessionId: a.pos(0), Id: a.pos(1),
			Disposition: disposition(a.pos(2)), Message: a.get("message", ""),
			PodIp: a.get("ip", ""), Environment: pairs(a.named["env"]),
			MechanismArgsDesc: a.get("desc", ""), MountPoint: a.get("mount", ""),
			SftpPort: integer(a.get("sftp", "0")), Hint: a.get("hint", ""), TracksPod: a.has("tracks-pod"), PodOnly: a.has("pod-only"),
		},
	}}}
}

func (in *interpreter) set(a arguments) *commandv1.Command {
	row, _ := in.m.Root().Intercept(a.pos(0))
	op := &commandv1.SetIntercept{
		Id: a.pos(0), SeenModifyRevision: row.GetModifyRevision(),
		Disposition: disposition(a.get("disposition", "UNSPECIFIED")), Message: a.get("message", ""),
		OwnerState: commandv1.OwnerState(enum(commandv1.OwnerState_value, "OWNER_STATE_",
			a.get("owner", "UNSPECIFIED"))),
		Remove: a.has("remove"),
	}
	if s := a.get("seen", ""); s != "" {
		op.SeenModifyRevision = number(s)
	}
	return &commandv1.Command{Op: &commandv1.Command_SetIntercept{SetIntercept: op}}
}

func (in *interpreter) putNode(a arguments) *commandv1.Command {
	return &commandv1.Command{Op: &commandv1.Command_PutNode{PutNode: &commandv1.PutNode{
		Node: &commandv1.NodeRow{Name: a.pos(0), BootId: a.get("boot", ""), Modules: !a.has("no-modules"), Labels: labels(a, "label")},
	}}}
}

func (in *interpreter) removeNode(a arguments) *commandv1.Command {
	return &commandv1.Command{Op: &commandv1.Command_RemoveNode{RemoveNode: &commandv1.RemoveNode{
		Name: a.pos(0),
	}}}
}

func (in *interpreter) drainNode(a arguments) *commandv1.Command {
	return &commandv1.Command{Op: &commandv1.Command_DrainNode{DrainNode: &commandv1.DrainNode{Name: a.pos(0), Undo: a.get("undo", "") != ""}}}
}

func (in *interpreter) completeDrain(a arguments) *commandv1.Command {
	return &commandv1.Command{Op: &commandv1.Command_CompleteDrain{CompleteDrain: &commandv1.CompleteDrain{Name: a.pos(0), Id: number(a.pos(1))}}}
}

func (in *interpreter) reportSandboxes(a arguments) *commandv1.Command {
	op := &commandv1.ReportSandboxes{Node: a.pos(0), Pods: pairs(a.named["pod"])}
	return &commandv1.Command{Op: &commandv1.Command_ReportSandboxes{ReportSandboxes: op}}
}

// report takes workloads as ns/name=pod,pod…@container:port,port… with ports
// as [name:]number[/protocol].
func (in *interpreter) report(a arguments) *commandv1.Command {
	op := &commandv1.ReportWorkloads{Node: a.pos(0)}
	for _, arg := range a.positional[1:] {
		key, rest, _ := strings.Cut(arg, "=")
		ns, name, _ := strings.Cut(key, "/")
		podNames, ports, _ := strings.Cut(rest, "@")
		w := &commandv1.WorkloadReport{Namespace: ns, Name: name, Kind: a.get("kind", "Process")}
		for _, pod := range strings.FieldsFunc(podNames, func(c rune) bool { return c == ',' }) {
			p := &commandv1.Pod{Name: pod, Uid: "uid-" + pod}
			if ports != "" {
				p.Containers = parseContainers(ports)
			}
			w.Pods = append(w.Pods, p)
		}
		op.Workloads = append(op.Workloads, w)
	}
	return &commandv1.Command{Op: &commandv1.Command_ReportWorkloads{ReportWorkloads: op}}
}

func TestEveryOperationHasAVerb(t *testing.T) {
	t.Parallel()
	in := newInterpreter(t)
	ops := (&commandv1.Command{}).ProtoReflect().Descriptor().Oneofs().ByName("op").Fields()
	names := []string{
		"init", "server", "put", "delete", "identity", "token", "enroll", "revoke",
		"arrive-client", "arrive-agent", "depart", "expire", "absent", "set-generation", "create", "remove",
		"review", "set", "put-node", "remove-node", "report", "ensure-agent", "uninstall",
		"remove-server", "key", "policy", "delete-policy", "limits",
		"bundle", "undeploy", "delete-module", "assign", "result", "reset",
		"rollout", "control", "advance", "preflight", "counts", "presence",
		"hold-workload", "sync-workload", "drop-workload", "drain-node", "complete-drain", "sandboxes",
		"tick", "raise-epoch", "ask", "end-question", "stage", "restore-state",
	}
	if ops.Len() != len(names) || ops.Len() != len(appliers) {
		t.Errorf("%d operations, %d verbs, %d appliers", ops.Len(), len(names), len(appliers))
	}
	for _, name := range names {
		if in.verbs[name] == nil {
			t.Errorf("no verb %q", name)
		}
	}
}
