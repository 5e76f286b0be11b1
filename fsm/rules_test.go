package fsm

import (
	"math"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	commandv1 "trivet/proto/trivet/command/v1"
)

// TestConflictTable checks every pair of intercept kinds.
func TestConflictTable(t *testing.T) {
	t.Parallel()
	kinds := map[string]func(*commandv1.InterceptSpec){
		"global":  func(*commandv1.InterceptSpec) {},
		"headerA": func(s *commandv1.InterceptSpec) { s.HeaderFilters = map[string]string{"X": "a"} },
		"headerB": func(s *commandv1.InterceptSpec) { s.HeaderFilters = map[string]string{"x": "b"} },
		"headers": func(s *commandv1.InterceptSpec) { s.HeaderFilters = map[string]string{"x": "a", "Y": "1"} },
		"headerA+path": func(s *commandv1.InterceptSpec) {
			s.HeaderFilters = map[string]string{"X": "a"}
			s.PathFilters = []string{"/api"}
		},
		"headerA+path2": func(s *commandv1.InterceptSpec) {
			s.HeaderFilters = map[string]string{"X": "a"}
			s.PathFilters = []string{"/web"}
		},
		"path":    func(s *commandv1.InterceptSpec) { s.PathFilters = []string{":path-prefix:/a"} },
		"path2":   func(s *commandv1.InterceptSpec) { s.PathFilters = []string{"/web"} },
		"replace": func(s *commandv1.InterceptSpec) { s.Replace, s.HeaderFilters = true, map[string]string{"Z": "z"} },
		"wiretap": func(s *commandv1.InterceptSpec) { s.Wiretap = true },
		"other port": func(s *commandv1.InterceptSpec) {
			s.ContainerPort = 81
		},
		"other protocol": func(s *commandv1.InterceptSpec) { s.Protocol = "udp" },
		"any port":       func(s *commandv1.InterceptSpec) { s.ContainerPort = 0 },
		"number":         func(s *commandv1.InterceptSpec) { s.ContainerPort, s.PortIdentifier = 0, "80" },
		"name":           func(s *commandv1.InterceptSpec) { s.ContainerPort, s.PortIdentifier = 0, "http" },
		"malformed":      func(s *commandv1.InterceptSpec) { s.ContainerPort, s.PortIdentifier = 0, "http/x" },
		"pod port": func(s *commandv1.InterceptSpec) {
			s.ContainerPort, s.NoDefaultPort, s.PodPorts = 0, true, []string{"bad/", "80"}
		},
		"no port": func(s *commandv1.InterceptSpec) { s.ContainerPort, s.NoDefaultPort = 0, true },
		"no port, replace": func(s *commandv1.InterceptSpec) {
			s.ContainerPort, s.NoDefaultPort, s.Replace = 0, true, true
		},
	}
	conflict := map[string]bool{}
	for _, pair := range []string{
		"global global", "global headerA", "global headerB", "global headers", "global headerA+path",
		"global headerA+path2", "global path", "global path2", "global replace", "global any port",
		"global number", "global pod port",
		"headerA headerA", "headerB headerB", "headers headers", "headerA headers",
		"headerA headerA+path", "headerA headerA+path2", "headers headerA+path", "headers headerA+path2",
		"headerA+path headerA+path", "headerA+path2 headerA+path2",
		"path path", "path2 path2",
		"any port any port", "number number", "name name", "malformed malformed", "pod port pod port",
		"any port number", "any port name", "any port malformed", "any port pod port",
		"any port other port", "number pod port", "other port other port",
		"other protocol other protocol",
	} {
		conflict[pair] = true
	}
	filtered := []string{"headerA", "headerB", "headers", "headerA+path", "headerA+path2", "path", "path2"}
	for _, a := range filtered {
		for _, b := range []string{"any port", "number", "pod port"} {
			conflict[a+" "+b] = true
		}
	}
	for name := range kinds {
		// Replacing a container conflicts with everything except wiretaps.
		conflict["replace "+name] = name != "wiretap"
		conflict["no port, replace "+name] = name != "wiretap"
	}
	for a, setA := range kinds {
		for b, setB := range kinds {
			r := newFixture(t, Options{})
			r.mustApply(cmdArriveClient("alice"))
			r.mustApply(cmdArriveClient("bob"))
			r.mustApply(cmdArriveAgent(agentInfo("web", "w1")))
			first, second := interceptSpec("alice", "one", "web", 80), interceptSpec("bob", "one", "web", 80)
			setA(first)
			setB(second)
			if res := r.applyOne(cmdCreate("alice", first)); res.GetCode() != 0 {
				if a == "pod port" || a == "malformed" {
					continue // invalid as the first intercept
				}
				t.Fatalf("%s: %v", a, compact(res))
			}
			want := conflict[a+" "+b] || conflict[b+" "+a]
			c := r.m.Root().CheckConflict(second, "bob", 0)
			if (c != nil) != want {
				t.Errorf("%s, then %s: %v", a, b, c)
			}
			if c != nil && (!strings.Contains(c.Message(), `"alice:one"`) || c.Port == "" || c.Cause == "") {
				t.Errorf("%s, then %s: %s", a, b, c.Message())
			}
		}
	}
}

func TestReplaceAffectsOnlyItsContainer(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	r.mustApply(cmdArriveClient("alice"))
	r.mustApply(cmdArriveAgent(agentInfo("web", "w1")))
	first, second := interceptSpec("alice", "one", "web", 80), interceptSpec("alice", "two", "web", 81)
	first.Replace, first.ContainerName = true, "app"
	second.ContainerName = "proxy"
	r.mustApply(cmdCreate("alice", first))
	r.mustApply(cmdCreate("alice", second))
}

func TestForceDisplacesAllOrNothing(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	for _, name := range []string{"alice", "bob", "carol"} {
		r.mustApply(cmdArriveClient(name))
	}
	r.mustApply(cmdArriveAgent(agentInfo("web", "w1")))
	for name, value := range map[string]string{"alice": "a", "bob": "b"} {
		s := interceptSpec(name, "one", "web", 80)
		s.HeaderFilters = map[string]string{"X": value}
		r.mustApply(cmdCreate(name, s))
	}
	away := func(id string) {
		row, _ := r.m.Root().Intercept(id)
		r.mustApply(&commandv1.Command{Op: &commandv1.Command_SetIntercept{SetIntercept: &commandv1.SetIntercept{
			Id: id, SeenModifyRevision: row.GetModifyRevision(),
			OwnerState: commandv1.OwnerState_OWNER_STATE_AWAY,
		}}})
	}
	force := cmdCreate("carol", interceptSpec("carol", "all", "web", 80))
	force.GetCreateIntercept().Force = true
	away("alice:one")
	if res := r.applyOne(proto.Clone(force).(*commandv1.Command)); res.GetReason() != ReasonInterceptConflict ||
		!strings.Contains(res.GetMessage(), `"bob:one"`) {
		t.Errorf("unexpected result: %v", compact(res))
	}
	if row, _ := r.m.Root().Intercept("alice:one"); !ClaimsTraffic(row.GetDisposition()) {
		t.Errorf("a rejected command displaced %v", compact(row))
	}
	away("bob:one")
	if res := r.mustApply(force); !strings.Contains(res.GetMessage(), `"alice:one"`) ||
		!strings.Contains(res.GetMessage(), `"bob:one"`) {
		t.Errorf("message = %q, want both displaced intercepts", res.GetMessage())
	}
}

func TestFiltersAreBounded(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	r.mustApply(cmdArriveClient("alice"))
	r.mustApply(cmdArriveAgent(agentInfo("web", "w1")))
	long := strings.Repeat("x", maxFilterBytes+1)
	for name, set := range map[string]func(*commandv1.InterceptSpec){
		"paths":     func(s *commandv1.InterceptSpec) { s.PathFilters = make([]string, maxFilters+1) },
		"spellings": func(s *commandv1.InterceptSpec) { s.HeaderFilters = map[string]string{":method": "A", ":Method": "A"} },
		"methods": func(s *commandv1.InterceptSpec) {
			s.HeaderFilters = map[string]string{":METHOD": strings.Repeat("A,", maxFilters) + "A"}
		},
		"path":   func(s *commandv1.InterceptSpec) { s.PathFilters = []string{long} },
		"header": func(s *commandv1.InterceptSpec) { s.HeaderFilters = map[string]string{"a": long} },
	} {
		s := interceptSpec("alice", "one", "web", 80)
		set(s)
		if res := r.applyOne(cmdCreate("alice", s)); res.GetCode() != commandv1.Code_CODE_INVALID_ARGUMENT || res.GetReason() != "" {
			t.Errorf("%s: %v", name, compact(res))
		}
	}
}

func TestLeaseDoesNotOverflow(t *testing.T) {
	t.Parallel()
	r := newFixture(t, Options{})
	r.mustApply(cmdArriveClient("alice"))
	r.mustApply(cmdArriveAgent(agentInfo("web", "w1")))
	c := cmdCreate("alice", interceptSpec("alice", "one", "web", 80))
	c.GetCreateIntercept().Lease = math.MaxInt64
	if got := r.mustApply(c).GetIntercept().GetLeaseUntil(); got != math.MaxInt64 {
		t.Errorf("unexpected LeaseUntil %d", got)
	}
	c = cmdCreate("alice", interceptSpec("alice", "two", "web", 81))
	c.GetCreateIntercept().Lease = int64(time.Hour)
	if got := r.mustApply(c).GetIntercept().GetLeaseUntil(); got != r.now+int64(time.Hour) {
		t.Errorf("unexpected LeaseUntil %d", got)
	}
}

func TestRoleOf(t *testing.T) {
	t.Parallel()
	for uri, want := range map[string][2]string{
		"spiffe://c/operator/olga":   {"operator", "olga"},
		"spiffe://c/node/rack1/n1":   {"node", "rack1/n1"},
		"https://c/operator/olga":    {},
		"spiffe://c/operator":        {},
		"spiffe://c/operator/":       {},
		"spiffe://c":                 {},
		"spiffe:///operator/olga":    {},
		"":                           {},
		"spiffe://operator/x":        {},
		"spiffe://c//operator/olga":  {},
		" spiffe://c/operator/olga":  {},
		"SPIFFE://c/operator/olga":   {},
		"spiffe://c/Operator/olga":   {"Operator", "olga"},
		"spiffe://c/viewer/operator": {"viewer", "operator"},
	} {
		role, name := RoleOf(uri)
		if role != want[0] || name != want[1] {
			t.Errorf("RoleOf(%q) = %q, %q", uri, role, name)
		}
	}
}

func TestAgentViewOfEveryState(t *testing.T) {
	t.Parallel()
	present := commandv1.OwnerState_OWNER_STATE_PRESENT
	for _, c := range []struct {
		d       commandv1.Disposition
		owner   commandv1.OwnerState
		want    commandv1.Disposition
		visible bool
	}{
		{commandv1.Disposition_DISPOSITION_WAITING, present, commandv1.Disposition_DISPOSITION_WAITING, true},
		{commandv1.Disposition_DISPOSITION_ACTIVE, present, commandv1.Disposition_DISPOSITION_ACTIVE, true},
		{commandv1.Disposition_DISPOSITION_AGENT_ERROR, present, commandv1.Disposition_DISPOSITION_AGENT_ERROR, true},
		{commandv1.Disposition_DISPOSITION_REMOVED, present, commandv1.Disposition_DISPOSITION_REMOVED, true},
		{commandv1.Disposition_DISPOSITION_NO_AGENT, present, commandv1.Disposition_DISPOSITION_NO_AGENT, false},
		{commandv1.Disposition_DISPOSITION_NO_CLIENT, present, commandv1.Disposition_DISPOSITION_NO_CLIENT, false},
		{
			commandv1.Disposition_DISPOSITION_ACTIVE, commandv1.OwnerState_OWNER_STATE_AWAY,
			commandv1.Disposition_DISPOSITION_NO_CLIENT, false,
		},
		{
			commandv1.Disposition_DISPOSITION_REMOVED, commandv1.OwnerState_OWNER_STATE_AWAY,
			commandv1.Disposition_DISPOSITION_REMOVED, true,
		},
		{
			commandv1.Disposition_DISPOSITION_ACTIVE, commandv1.OwnerState_OWNER_STATE_REARMING,
			commandv1.Disposition_DISPOSITION_WAITING, true,
		},
		{
			commandv1.Disposition_DISPOSITION_AGENT_ERROR, commandv1.OwnerState_OWNER_STATE_REARMING,
			commandv1.Disposition_DISPOSITION_AGENT_ERROR, true,
		},
	} {
		row := &commandv1.InterceptRow{Disposition: c.d, OwnerState: c.owner}
		if d, visible := AgentView(row); d != c.want || visible != c.visible {
			t.Errorf("AgentView(%v, %v) = %v, %v", c.d, c.owner, d, visible)
		}
	}
}
