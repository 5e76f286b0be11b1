package fsm

import (
	"path"
	"testing"

	"pgregory.net/rapid"

	commandv1 "trivet/proto/trivet/command/v1"
)

var (
	genGlob = rapid.SampledFrom([]string{
		"*", "spiffe://c/client/*", "spiffe://c/client/alice", "spiffe://*/*/*", "default", "prod", "w*", "web", "nothing",
	})
	genGlobs = rapid.SliceOfN(genGlob, 0, 2)
)

func genPolicy(t *rapid.T) *commandv1.PolicyRow {
	return &commandv1.PolicyRow{
		Name:       rapid.SampledFrom([]string{"a", "b", "c", "d"}).Draw(t, "name"),
		Order:      rapid.Uint32Range(0, 2).Draw(t, "order"),
		Identities: genGlobs.Draw(t, "identities"), Namespaces: genGlobs.Draw(t, "namespaces"), Workloads: genGlobs.Draw(t, "workloads"),
		AllowSteal: rapid.Bool().Draw(t, "steal"), AllowCopy: rapid.Bool().Draw(t, "copy"), AllowReplace: rapid.Bool().Draw(t, "replace"),
		RequireFilter: rapid.Bool().Draw(t, "filter"), MaxDuration: rapid.Int64Range(0, 3).Draw(t, "max") * 1e9,
	}
}

// evaluatePolicies is a reference implementation. It returns the rejection reason,
// if any, and the name of the matching policy.
func evaluatePolicies(policies map[string]*commandv1.PolicyRow, identity string, spec *commandv1.InterceptSpec) (reason, name string) {
	if len(policies) == 0 {
		return "", ""
	}
	covers := func(globs []string, text string) bool {
		for _, g := range globs {
			if ok, _ := path.Match(g, text); ok {
				return true
			}
		}
		return len(globs) == 0
	}
	for order := range uint32(3) {
		for _, name := range []string{"a", "b", "c", "d"} {
			p := policies[name]
			if p == nil || p.GetOrder() != order || !covers(p.GetIdentities(), identity) ||
				!covers(p.GetNamespaces(), spec.GetNamespace()) || !covers(p.GetWorkloads(), spec.GetWorkload()) {
				continue
			}
			kind := p.GetAllowSteal()
			if spec.GetWiretap() {
				kind = p.GetAllowCopy()
			}
			filtered := len(spec.GetHeaderFilters()) > 0 || len(spec.GetPathFilters()) > 0
			if kind && (p.GetAllowReplace() || !spec.GetReplace()) && (filtered || !p.GetRequireFilter()) {
				return "", name
			}
			return ReasonPolicyDenied, name
		}
	}
	return "", ""
}

// TestPoliciesFollowTheModel compares CheckPolicy and CreateIntercept with
// evaluatePolicies.
func TestPoliciesFollowTheModel(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		m := New(Options{})
		apply := func(identity string, c *commandv1.Command) *commandv1.Result {
			c.Version, c.Identity, c.Time = CommandVersion, identity, epoch
			res, err := m.Apply(Position{Term: 1}, &commandv1.Entry{Commands: []*commandv1.Command{c}})
			if err != nil {
				t.Fatal(err)
			}
			return res[0]
		}
		for _, w := range [][2]string{{"default", "web"}, {"prod", "api"}} {
			info := agentInfo(w[1], "uid-"+w[1])
			info.Namespace = w[0]
			expect(t, apply("", cmdArriveAgent(info)), commandv1.Code_CODE_OK)
		}
		policies := map[string]*commandv1.PolicyRow{}
		for range rapid.IntRange(0, 5).Draw(t, "policies") {
			p := genPolicy(t)
			put := &commandv1.Command{Op: &commandv1.Command_PutPolicy{PutPolicy: &commandv1.PutPolicy{Policy: p}}}
			expect(t, apply("spiffe://c/operator/olga", put), commandv1.Code_CODE_OK)
			policies[p.GetName()] = p
		}
		identity := rapid.SampledFrom([]string{"spiffe://c/client/alice", "spiffe://c/client/bob", "spiffe://other/operator/x"}).Draw(t, "identity")
		expect(t, apply(identity, cmdArriveClient("session")), commandv1.Code_CODE_OK)
		spec := interceptSpec("session", "one", "web", 80)
		if rapid.Bool().Draw(t, "prod") {
			spec.Workload, spec.Namespace = "api", "prod"
		}
		spec.Wiretap, spec.Replace = rapid.Bool().Draw(t, "wiretap"), rapid.Bool().Draw(t, "replaces")
		if rapid.Bool().Draw(t, "header") {
			spec.HeaderFilters = map[string]string{"x": "1"}
		}
		if rapid.Bool().Draw(t, "path") {
			spec.PathFilters = []string{"/x"}
		}
		reason, name := evaluatePolicies(policies, identity, spec)

		matched, rejection := m.Root().CheckPolicy(identity, spec)
		if rejection.GetReason() != reason || matched.GetName() != name {
			t.Fatalf("CheckPolicy() = reason %q, policy %q; want %q, %q", rejection.GetReason(), matched.GetName(), reason, name)
		}
		c := cmdCreate("session", spec)
		c.GetCreateIntercept().Lease = rapid.Int64Range(0, 4).Draw(t, "lease") * 1e9
		requested := c.GetCreateIntercept().GetLease()
		res := apply(identity, c)
		if res.GetReason() != reason {
			t.Fatalf("result = %v, want reason %q", compact(res), reason)
		}
		if reason != "" {
			if m.Root().Len(TableIntercepts) != 0 {
				t.Fatal("rejected intercept was created")
			}
			return
		}
		row := res.GetIntercept()
		want := requested
		if longest := policies[name].GetMaxDuration(); longest > 0 && (want == 0 || want > longest) {
			want = longest
		}
		if until := row.GetLeaseUntil(); row.GetPolicy() != name || (want == 0) != (until == 0) || (want != 0 && until != epoch+want) {
			t.Fatalf("unexpected policy %q or lease %d", row.GetPolicy(), until-epoch)
		}
	})
}

func TestWithheld(t *testing.T) {
	t.Parallel()
	policy := &commandv1.PolicyRow{WithheldEnvironment: []string{"AWS_*", "TOKEN"}}
	for key, want := range map[string]bool{"AWS_KEY": true, "AWS_A/B": true, "TOKEN": true, "PATH": false, "TOKENS": false} {
		if got := Withheld(policy, key); got != want {
			t.Errorf("Withheld(policy, %q) = %v, want %v", key, got, want)
		}
		if Withheld(nil, key) {
			t.Errorf("Withheld(nil, %q) = true, want false", key)
		}
	}
}

func TestRequiredFilterMustBeSelective(t *testing.T) {
	t.Parallel()
	m := New(Options{})
	policy := &commandv1.PolicyRow{Name: "shared", AllowSteal: true, RequireFilter: true}
	put := &commandv1.Command{Version: CommandVersion, Time: epoch, Op: &commandv1.Command_PutPolicy{PutPolicy: &commandv1.PutPolicy{Policy: policy}}}
	if _, err := m.Apply(Position{Term: 1}, &commandv1.Entry{Commands: []*commandv1.Command{put}}); err != nil {
		t.Fatal(err)
	}
	for path, want := range map[string]string{"/cart/*": "", "/*": ReasonPolicyDenied} {
		spec := interceptSpec("session", "one", "web", 80)
		spec.PathFilters = []string{path}
		if _, res := m.Root().CheckPolicy("spiffe://c/client/alice", spec); res.GetReason() != want {
			t.Errorf("path %s: reason = %q, want %q", path, res.GetReason(), want)
		}
	}
}
