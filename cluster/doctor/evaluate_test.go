//go:build linux

package doctor

import (
	"errors"
	"fmt"
	"iter"
	"slices"
	"strings"
	"testing"
	"time"

	"trivet/cluster/auth/identity"
	"trivet/cluster/auth/roles"
	"trivet/cluster/catalog"
	"trivet/cluster/consensus/replica"
	"trivet/cluster/serverhealth"
	"trivet/fsm"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/health"
	"trivet/proto/tricorder/deployer"
	commandv1 "trivet/proto/trivet/command/v1"
	nodev1 "trivet/proto/trivet/node/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
	peerv1 "trivet/proto/trivet/peer/v1"
	_ "trivet/test/kit/strict"
)

// A fixture is a healthy cluster. It implements state.
type fixture struct {
	facts
	nodes            []*commandv1.NodeRow
	otherNodes       int // only counted
	traffic, modules peerv1.NodeHealth
	key              commandv1.KeyRow
	intercept        commandv1.InterceptRow
	instance         commandv1.InstanceRow
	rollout          commandv1.RolloutRow
	agents           []*commandv1.SessionRow
	policies         []*commandv1.PolicyRow
	workloads        []*commandv1.WorkloadRow
	down             bool
	denied           string // SPIFFE URI
}

func only[T any](v T) iter.Seq[T] { return slices.Values([]T{v}) }

func (f *fixture) Meta() *commandv1.MetaRow {
	return &commandv1.MetaRow{ClusterId: "test"}
}

func (f *fixture) Modules(yield func(*commandv1.ModuleRow) bool) {
	yield(&commandv1.ModuleRow{Name: "m", State: deployer.ModuleState_DEPLOYED})
}

func (f *fixture) Identity(uri string) (*commandv1.IdentityRow, bool) {
	if f.denied == "" || uri != f.denied {
		return nil, false
	}
	return &commandv1.IdentityRow{Denied: true}, true
}

func (f *fixture) Node(name string) (*commandv1.NodeRow, bool) { return f.nodes[0], name != "bare" }

func (f *fixture) Len(fsm.Table) int { return len(f.nodes) + f.otherNodes }

func (f *fixture) Nodes(yield func(*commandv1.NodeRow) bool) { slices.Values(f.nodes)(yield) }

func (f *fixture) Sessions(yield func(*commandv1.SessionRow) bool)     { slices.Values(f.agents)(yield) }
func (f *fixture) Keys(yield func(*commandv1.KeyRow) bool)             { yield(&f.key) }
func (f *fixture) Intercepts(yield func(*commandv1.InterceptRow) bool) { yield(&f.intercept) }
func (f *fixture) InstancesOf(string) iter.Seq[*commandv1.InstanceRow] { return only(&f.instance) }
func (f *fixture) RolloutsOf(string) iter.Seq[*commandv1.RolloutRow]   { return only(&f.rollout) }

func (f *fixture) Policies(yield func(*commandv1.PolicyRow) bool) { slices.Values(f.policies)(yield) }

func (f *fixture) WorkloadsOn(string) iter.Seq[*commandv1.WorkloadRow] {
	return slices.Values(f.workloads)
}
func (f *fixture) WorkloadLimit() int { return 2 }

func (f *fixture) WorkloadOf(*commandv1.InterceptSpec) *commandv1.WorkloadRow {
	return &commandv1.WorkloadRow{Pods: []*commandv1.Pod{{Name: "p", Node: "n"}}}
}

func (f *fixture) waitForNode(d time.Duration) {
	f.intercept.Disposition, f.intercept.ModifiedAt = commandv1.Disposition_DISPOSITION_WAITING, f.now.Add(-d).UnixNano()
}

func newFixture(t *testing.T) *fixture {
	now := time.Now()
	ca, err := pki.InitCA(t.TempDir(), "test", now)
	if err != nil {
		t.Fatal(err)
	}
	issuer, _, err := ca.IssuingPEM()
	if err != nil {
		t.Fatal(err)
	}
	f := &fixture{
		nodes:     []*commandv1.NodeRow{{Name: "n", Modules: true}},
		traffic:   peerv1.NodeHealth{Node: "n", Report: &nodev1.ReportHealthRequest{Process: "traffic", CertificateExpiry: now.Add(2 * pki.RootTTL).Unix()}},
		modules:   peerv1.NodeHealth{Node: "n", Report: &nodev1.ReportHealthRequest{Process: "modules"}},
		key:       commandv1.KeyRow{Kind: identity.KindIssuing, Active: true, Public: issuer},
		intercept: commandv1.InterceptRow{Identity: "ann", Spec: &commandv1.InterceptSpec{Name: "i"}},
		instance:  commandv1.InstanceRow{Node: "n", State: deployer.ModuleInstanceState_SUCCEEDED},
	}
	f.facts = facts{now: now, root: f, rootPEM: ca.RootPEM(), settled: 5, connected: func(string) bool { return !f.down }}
	for _, id := range []string{"s0", "s1", "s2"} {
		f.servers = append(f.servers, &server{Member: replica.Member{ID: id, Voter: true}, name: id, health: &peerv1.HealthResponse{
			Server: &peerv1.ServerInfo{Id: id, Name: id}, Leader: "s0", Revision: 9, Uptime: int64(time.Hour),
		}})
	}
	f.local = f.servers[0].health
	f.local.Nodes = []*peerv1.NodeHealth{&f.traffic, &f.modules}
	return f
}

// makeUpstream turns the node into an upstream Tricorder agent.
func (f *fixture) makeUpstream(agent *commandv1.UpstreamAgent) *commandv1.NodeRow {
	f.nodes[0].Name, f.nodes[0].UpstreamAgent = roles.UpstreamNode("a"), agent
	return f.nodes[0]
}

func (f *fixture) stopServer(i int) {
	f.servers[i].health, f.servers[i].err = nil, errors.New("refused")
}

// block makes server from hear server to, but fail to connect to it.
func (f *fixture) block(from, to int) {
	info := f.servers[from].health.Server
	info.Unreachable = append(info.Unreachable, f.servers[to].ID)
	if from == 0 {
		f.stopServer(to)
	}
}

func (f *fixture) place(machines ...string) {
	for i, machine := range machines {
		f.servers[i].health.Server.Machine = machine
	}
}

func (f *fixture) warnOnServer(check string) {
	f.local.Checks = []*operatorv1.Finding{{Check: check, Level: warning, Hint: "repair"}}
}

func (f *fixture) wantProblems(t *testing.T, client *Client, want string) {
	t.Helper()
	var list []string
	for _, x := range f.evaluate(client).summarize() {
		if x.Level == healthy || x.Level == skipped {
			continue
		}
		list = append(list, x.Target+" "+x.Check+" "+x.Level)
		if x.Hint == "" {
			t.Errorf("finding has no hint: %v", x)
		}
	}
	if got := strings.Join(list, ", "); got != want {
		t.Errorf("problems = %q, want %q", got, want)
	}
}

func TestFindings(t *testing.T) {
	const stale, running = int64(time.Minute), commandv1.RolloutState_ROLLOUT_STATE_RUNNING
	const lastDrained = "cluster nodes critical, n drained warning, n connected warning"
	for name, c := range map[string]struct {
		damage func(*fixture)
		want   string
	}{
		"healthy":         {func(*fixture) {}, ""},
		"intercept new":   {func(f *fixture) { f.waitForNode(time.Second) }, ""},
		"intercept stuck": {func(f *fixture) { f.waitForNode(time.Minute) }, "i waiting critical"},
		"live pattern":    {func(f *fixture) { f.policies = []*commandv1.PolicyRow{{Name: "p", Namespaces: []string{"a", "b*"}}} }, ""},
		"dead pattern":    {func(f *fixture) { f.policies = []*commandv1.PolicyRow{{Name: "p", Namespaces: []string{"a", " b"}}} }, "p patterns warning"},
		"full node":       {func(f *fixture) { f.workloads = make([]*commandv1.WorkloadRow, 2) }, "n workloads warning"},
		"server down":     {func(f *fixture) { f.stopServer(2) }, "s2 reachable critical, cluster tolerance warning"},
		"server wiped":    {func(f *fixture) { f.servers[2].health.Server.Id = "new" }, "s2 membership critical, cluster tolerance warning"},
		"server denied":   {func(f *fixture) { f.denied = "spiffe://test/server/s2" }, "s2 membership critical, cluster tolerance warning"},
		"server unready":  {func(f *fixture) { f.local.Problem = "shutting down" }, "s0 ready critical, cluster tolerance warning"},
		"server moved":    {func(f *fixture) { f.local.Server.Address = "new" }, "s0 address critical"},
		"server behind":   {func(f *fixture) { f.local.Revision = 4 }, "s0 behind critical"},
		"server applying": {func(f *fixture) { f.local.Revision = 5 }, ""},
		"server version":  {func(f *fixture) { f.servers[1].health.Server.Version = "2" }, "s1 version warning"},
		"single server":   {func(f *fixture) { f.servers = f.servers[:1] }, "cluster tolerance warning"},
		"no quorum":       {func(f *fixture) { f.stopServer(1); f.stopServer(2) }, "cluster leader critical, s1 reachable critical, s2 reachable critical"},
		"clock skew":      {func(f *fixture) { f.warnOnServer("clock") }, "s0 clock critical"},
		"snapshots fail":  {func(f *fixture) { f.warnOnServer("snapshots") }, "s0 snapshots critical"},
		"copy missing":    {func(f *fixture) { f.warnOnServer("bundles") }, "s0 bundles warning"},

		"one machine":       {func(f *fixture) { f.place("a", "b", "a") }, "cluster placement warning"},
		"three machines":    {func(f *fixture) { f.place("a", "b", "c") }, ""},
		"one-way partition": {func(f *fixture) { f.block(1, 0) }, "s1 connections critical"},
		"port blocked":      {func(f *fixture) { f.block(1, 0); f.block(2, 0) }, "s0 connections critical"},
		"cannot reach one":  {func(f *fixture) { f.block(0, 2) }, "s0 connections critical, s2 reachable unknown, cluster tolerance warning"},
		"cannot reach any": {
			func(f *fixture) { f.block(0, 1); f.block(0, 2) },
			"s0 connections critical, s0 connections critical, cluster leader unknown, s1 reachable unknown, s2 reachable unknown",
		},
		"member leads too": {func(f *fixture) { f.servers[2].health.Leader = "s2" }, "cluster split critical"},
		"stranger leads too": {func(f *fixture) {
			f.nonMembers = []*server{{health: &peerv1.HealthResponse{Server: &peerv1.ServerInfo{Id: "old"}, Leader: "old"}}}
		}, "cluster split critical"},

		"node clock off":      {func(f *fixture) { f.traffic.ClockOffset = int64(-20 * time.Second) }, "n clock warning"},
		"node clock wrong":    {func(f *fixture) { f.traffic.ClockOffset = int64(time.Hour) }, "n clock critical"},
		"server clock wrong":  {func(f *fixture) { f.traffic.ClockOffset = int64(time.Hour); f.warnOnServer("clock") }, "s0 clock critical"},
		"node without trivet": {func(f *fixture) { f.bareNodes = []bareNode{{name: "bare"}} }, "bare installed warning"},
		"no node pods": {func(f *fixture) {
			f.nodes[0].UpstreamAgent, f.bareNodes = &commandv1.UpstreamAgent{Terminated: true}, []bareNode{{name: "bare"}}
		}, "cluster nodes critical, bare installed warning"},
		"other runtime": {
			func(f *fixture) { f.bareNodes = []bareNode{{name: "n", runtime: "cri-o://1.34"}} },
			"cluster nodes critical, n installed warning",
		},
		"node left out": {func(f *fixture) { f.leftOutNodes = []string{"bare"} }, ""},
		"sandboxed pods": {func(f *fixture) {
			f.unserved = map[catalog.Key]unservedWorkload{{Namespace: "shop", Name: "ledger"}: {1, &errs.Error{Hint: "move it"}}}
		}, "shop/ledger served note"},
		"node dead":        {func(f *fixture) { f.down = true }, "n connected critical"},
		"node partitioned": {func(f *fixture) { f.traffic.Age, f.modules.Age = stale, stale }, "n connected critical"},
		"node maintenance": {func(f *fixture) { f.down, f.nodes[0].Drain = true, new(commandv1.NodeDrain) }, lastDrained},
		"upstream agent":   {func(f *fixture) { f.nodes[0].Name = roles.UpstreamNode("a") }, ""},
		"long maintenance": {func(f *fixture) {
			f.down, f.nodes[0].Drain, f.traffic.Report.CertificateExpiry = true, new(commandv1.NodeDrain), f.now.Unix()-1
		}, lastDrained},
		"upstream offline": {
			func(f *fixture) { f.makeUpstream(new(commandv1.UpstreamAgent)).ModulesAbsent = true },
			"upstream:a connected critical, m instances warning",
		},
		"upstream terminated": {
			func(f *fixture) { f.down = true; f.makeUpstream(&commandv1.UpstreamAgent{Terminated: true}) },
			"cluster nodes critical",
		},
		"only sidecars": {func(f *fixture) {
			f.makeUpstream(&commandv1.UpstreamAgent{Terminated: true})
			f.agents = []*commandv1.SessionRow{{Upstream: true, Agent: new(commandv1.AgentInfo)}}
		}, ""},
		"upstream idle":           {func(f *fixture) { f.makeUpstream(&commandv1.UpstreamAgent{Problem: "no database"}) }, "upstream:a modules warning"},
		"node version":            {func(f *fixture) { f.nodes[0].Version = "2" }, "n version warning"},
		"node expired":            {func(f *fixture) { f.down, f.traffic.Report.CertificateExpiry = true, 1 }, "n certificate critical, n connected critical"},
		"node starting":           {func(f *fixture) { f.modules.Age, f.nodes[0].ReportedAt = stale, f.now.UnixNano() }, "n report warning"},
		"large cluster":           {func(f *fixture) { f.modules.Age, f.otherNodes = int64(time.Minute), 5000 }, ""},
		"hung in a large cluster": {func(f *fixture) { f.modules.Age, f.otherNodes = int64(3*time.Minute), 5000 }, "n process critical"},
		"process hung":            {func(f *fixture) { f.modules.Age = stale }, "n process critical"},
		"process missing":         {func(f *fixture) { f.nodes[0].Debug = true }, "n process critical"},
		"report lost": {
			func(f *fixture) { f.modules.Age = stale; f.stopServer(2) },
			"s2 reachable critical, n report unknown, cluster tolerance warning",
		},
		"old report": {func(f *fixture) {
			f.servers[1].health.Nodes = []*peerv1.NodeHealth{{Node: "n", Age: stale, Report: f.modules.Report}}
		}, ""},

		"module failed": {func(f *fixture) { f.instance.State = deployer.ModuleInstanceState_FAILED }, "m instances critical"},
		"module retrying": {func(f *fixture) {
			f.instance.State, f.instance.Message = deployer.ModuleInstanceState_IN_PROGRESS, "bad"
		}, "m instances critical"},
		"rollout stuck":  {func(f *fixture) { f.rollout.State = running }, "m rollout critical"},
		"rollout moving": {func(f *fixture) { f.rollout.State, f.instance.ReportedAt = running, f.now.UnixNano() }, ""},
		"rollout baking": {func(f *fixture) { f.rollout.State, f.rollout.BakeTime = running, f.now.UnixNano() }, ""},
		"rollout paused": {func(f *fixture) { f.rollout.State = commandv1.RolloutState_ROLLOUT_STATE_PAUSED }, "m rollout warning"},
		"root is old":    {func(f *fixture) { f.now = f.now.Add(pki.RootTTL - 366*day) }, ""},
		"root is due":    {func(f *fixture) { f.now = f.now.Add(pki.RootTTL - 364*day) }, "cluster root warning"},
		"root expiring":  {func(f *fixture) { f.now = f.now.Add(pki.RootTTL - day) }, "cluster root critical"},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t)
			c.damage(f)
			f.wantProblems(t, nil, c.want)
		})
	}
}

func TestClientSeesOnlyItsOwn(t *testing.T) {
	f := newFixture(t)
	f.warnOnServer("bundles")
	f.down, f.intercept.OwnerState, f.instance.State = true, commandv1.OwnerState_OWNER_STATE_AWAY, deployer.ModuleInstanceState_FAILED
	f.modules.Report.Problems = []*operatorv1.Finding{{Check: "sink", Level: critical}}
	f.wantProblems(t, nil, "n connected critical, n sink critical, m instances critical, s0 bundles warning, i owner note")
	f.caller = "ann"
	f.wantProblems(t, &Client{Identity: "ann", SeesNode: func(string) bool { return true }}, "n connected critical, i owner critical")
	f.caller = "bob"
	nothing := func(string) bool { return false }
	f.bareNodes, f.unserved = []bareNode{{name: "bare"}}, map[catalog.Key]unservedWorkload{{Namespace: "shop"}: {1, new(errs.Error)}}
	f.wantProblems(t, &Client{"bob", nothing, nothing}, "cluster nodes critical")
	f.down = false
	f.wantProblems(t, &Client{"bob", nothing, nothing}, "")
}

func TestSleepingLaptopIsCriticalOnlyForItsOwner(t *testing.T) {
	f := newFixture(t)
	f.intercept.OwnerState = commandv1.OwnerState_OWNER_STATE_AWAY
	for caller, want := range map[string]string{"": "i owner note", "olga": "i owner note", "ann": "i owner critical"} {
		f.caller = caller
		f.wantProblems(t, nil, want)
	}
}

func TestManyFindingsAreSummarized(t *testing.T) {
	f := newFixture(t)
	for i := range 1000 {
		f.nodes = append(f.nodes, &commandv1.NodeRow{Name: fmt.Sprint("dead-", i)})
	}
	all := f.evaluate(nil)
	if got := all.count()[Class{"node", "connected", critical}]; got != 1000 {
		t.Errorf("count = %d, want 1000", got)
	}
	if got := all.summarize()[maxPerClass:]; !strings.HasPrefix(got[0].Message, "950 more") || got[1].Level != healthy {
		t.Errorf("findings beyond the limit = %v, want a summary of 950", got[:2])
	}
}

func TestFailedLookupIsNamed(t *testing.T) {
	for name, c := range map[string]struct {
		from int
		want string
	}{
		"by this server":    {0, "cluster dns critical"},
		"by another server": {1, "s1 connections critical"},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t)
			var addresses []string
			for i, s := range f.servers {
				s.Address = s.name + ".example:7400"
				if i != c.from {
					addresses = append(addresses, s.Address)
					f.block(c.from, i)
				}
			}
			check := serverhealth.CheckDNS(addresses, func(string) error { return errors.New("timeout") })
			f.servers[c.from].health.Checks = []*operatorv1.Finding{{Check: check.Name, Level: check.Level, Message: check.Message, Hint: check.Hint}}
			// A developer does not see the servers' own checks.
			for _, client := range []*Client{nil, {Identity: "ann", SeesNode: func(string) bool { return true }}} {
				var named []string
				for _, x := range f.evaluate(client).summarize() {
					if strings.Contains(x.Hint, "firewall") {
						t.Errorf("finding blames a firewall: %v", x)
					}
					if x.Hint == serverhealth.RepairDNS {
						named = append(named, x.Target+" "+x.Check+" "+x.Level)
					}
				}
				if !slices.Contains(named, c.want) {
					t.Errorf("findings about DNS = %q, want %q among them", named, c.want)
				}
			}
		})
	}
}

// Under Compose, the name of a stopped server no longer resolves.
func TestLostServerIsExplained(t *testing.T) {
	for _, namespace := range []string{"", "trivet"} {
		f := newFixture(t)
		f.namespace = namespace
		f.servers[2].health = nil
		f.servers[2].err = errors.New(`connection error: desc = "transport: Error while dialing: dial tcp: lookup s2: no such host"`)
		f.local.Checks = []*operatorv1.Finding{{Check: "dns", Level: warning, Hint: serverhealth.RepairDNS}}
		text := ""
		for _, x := range f.evaluate(nil) {
			text += x.Message + ": " + x.Hint + "\n"
		}
		if !strings.Contains(text, "its name does not resolve") || strings.Contains(text, "desc =") {
			t.Errorf("want the cause in plain words:\n%s", text)
		}
		if strings.Contains(text, "kubectl") != (namespace != "") {
			t.Errorf("in the namespace %q, want kubectl only on Kubernetes:\n%s", namespace, text)
		}
	}
}

func TestMissingNodeMayHaveBeenRefused(t *testing.T) {
	for check, wantHint := range map[string]string{
		health.Capacity: "if a server reports refused nodes, raise the limit that it names; otherwise, start the node",
		"disk":          "start the node",
	} {
		f := newFixture(t)
		f.down = true
		f.warnOnServer(check)
		if list := f.evaluate(nil).summarize(); !slices.ContainsFunc(list, func(x *operatorv1.Finding) bool {
			return x.Target == "n" && strings.HasPrefix(x.Hint, wantHint)
		}) {
			t.Errorf("with a warning about %s, findings = %v, want the hint %q for the node", check, list, wantHint)
		}
	}
}

func TestAdviceWithoutQuorum(t *testing.T) {
	wipe := func(f *fixture, i int) {
		f.servers[i].health, f.servers[i].err = &peerv1.HealthResponse{Server: &peerv1.ServerInfo{Id: fmt.Sprint("new", i)}}, nil
	}
	for _, tt := range []struct {
		name          string
		change        func(*fixture)
		want, notWant []string
	}{
		{"down", func(*fixture) {}, []string{"start or reconnect a majority"}, []string{"recover", "server add"}},
		{"one wiped", func(f *fixture) { wipe(f, 1) }, []string{"start or reconnect a majority"}, []string{"recover", "server add"}},
		{"two wiped", func(f *fixture) { wipe(f, 1); wipe(f, 2) }, []string{"admin server recover"}, []string{"server add"}},
		{"swapped addresses", func(f *fixture) {
			wipe(f, 1)
			wipe(f, 2)
			f.servers[1].health.Server.Id, f.servers[2].health.Server.Id = "s2", "s1"
		}, nil, []string{"recover"}},
		{"unschedulable", func(f *fixture) {
			f.namespace = "trivet"
			f.serverPods = []*operatorv1.Pod{{Name: "pod-0"}, {Name: "pod-1", WaitingReason: "Unschedulable"}}
		}, []string{"pod-1 scheduled critical", "-n trivet describe pod pod-1"}, []string{"recover", "pod-0"}},
		{"restarted", func(f *fixture) {
			f.stateUnknown, f.nodes, f.key.Active = true, nil, false
		}, []string{"state unknown", "are not known"}, []string{"issuing CA", "no nodes"}},
	} {
		f := newFixture(t)
		f.local.Leader = ""
		f.stopServer(1)
		f.stopServer(2)
		tt.change(f)
		var text string
		for _, x := range f.evaluate(nil) {
			text += fmt.Sprintln(x.GetTarget(), x.GetCheck(), x.GetLevel(), x.GetMessage(), x.GetHint())
		}
		has := func(s string) bool { return strings.Contains(text, s) }
		if slices.ContainsFunc(tt.want, func(s string) bool { return !has(s) }) || slices.ContainsFunc(tt.notWant, has) {
			t.Errorf("%s: want %q and not %q in:\n%s", tt.name, tt.want, tt.notWant, text)
		}
	}
}
