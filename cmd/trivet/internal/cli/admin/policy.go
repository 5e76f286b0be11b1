package admin

import (
	"cmp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/auth/pattern"
	"trivet/internal/errs"
	"trivet/internal/output/render"
	"trivet/internal/rpc/listing"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// policyView is the output form of a policy.
type policyView struct {
	Name                string   `json:"name"`
	Order               uint32   `json:"order"`
	Identities          []string `json:"identities,omitempty"`
	Namespaces          []string `json:"namespaces,omitempty"`
	Workloads           []string `json:"workloads,omitempty"`
	Allow               []string `json:"allow"`
	RequireFilter       bool     `json:"requireFilter,omitempty"`
	MaxDuration         string   `json:"maxDuration,omitempty"`
	WithheldEnvironment []string `json:"withheldEnvironment,omitempty"`
	ModifyRevision      uint64   `json:"modifyRevision"`
}

var verbs = []string{"steal", "copy", "replace", "connect", "env", "files", "observe"}

// verbFields returns the fields of p in the order of verbs.
func verbFields(p *operatorv1.Policy) []*bool {
	return []*bool{&p.AllowSteal, &p.AllowCopy, &p.AllowReplace, &p.AllowConnect, &p.AllowEnv, &p.AllowFiles, &p.AllowObserve}
}

func allowVerbs(p *operatorv1.Policy, names []string) error {
	for _, name := range names {
		i := slices.Index(verbs, strings.TrimSpace(name))
		if i < 0 {
			return render.Usagef("unknown permission %q", name).WithHint("use one of: %s", strings.Join(verbs, ", "))
		}
		*verbFields(p)[i] = true
	}
	return nil
}

func viewPolicy(p *operatorv1.Policy) policyView {
	v := policyView{
		Name:                p.GetName(),
		Order:               p.GetOrder(),
		Identities:          p.GetIdentities(),
		Namespaces:          p.GetNamespaces(),
		Workloads:           p.GetWorkloads(),
		Allow:               []string{},
		RequireFilter:       p.GetRequireFilter(),
		WithheldEnvironment: p.GetWithheldEnvironment(),
		ModifyRevision:      p.GetModifyRevision(),
	}
	for i, allowed := range verbFields(p) {
		if *allowed {
			v.Allow = append(v.Allow, verbs[i])
		}
	}
	if d := p.GetMaxDuration(); d > 0 {
		v.MaxDuration = time.Duration(d).String()
	}
	return v
}

func newPolicyCmd(a *cli.App) *cobra.Command {
	policy := cli.Group(&cobra.Command{
		Use:   "policy",
		Short: "Manage access policies",
		Long: `Policies are evaluated in the order of their --order value, and then by name.
The first policy that matches decides. If none matches, only Kubernetes RBAC can
allow a request. Changes also apply to running intercepts and connections.

The permissions are:

  steal    Redirect traffic
  copy     Receive a copy of traffic
  replace  Pause a container
  connect  Open connections to and from pods
  env      Read the environment
  files    Access files
  observe  Read the requests, profiles and other rows of modules

A user with any permission in a namespace can list its workloads.

Changing policies requires the operator role.`,
	})
	policy.AddCommand(newPolicyListCmd(a), newPolicySetCmd(a), newAllowCmd(a), newDeleteCmd(a))
	return policy
}

// formatGlobs formats patterns for a table. An empty list matches every name.
func formatGlobs(globs []string) string {
	if len(globs) == 0 {
		return "*"
	}
	return strings.Join(globs, ",")
}

func newPolicyListCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "list",
		Short: "List policies in evaluation order",
		Args:  cli.NoArgs,
		RunE: a.WithAPI(func(q cli.Request) error {
			policies, revision, err := listPolicies(q)
			if err != nil {
				return err
			}
			rows := render.Map(policies, viewPolicy)
			slices.SortStableFunc(rows, func(x, y policyView) int { return int(int64(x.Order) - int64(y.Order)) })
			return render.List(a.Printer(), rows, revision, "policies", []render.Column[policyView]{
				{Name: "ORDER", Value: func(v policyView) string { return strconv.FormatUint(uint64(v.Order), 10) }},
				{Name: "NAME", Value: func(v policyView) string { return v.Name }},
				{Name: "IDENTITIES", Value: func(v policyView) string { return formatGlobs(v.Identities) }},
				{Name: "NAMESPACES", Value: func(v policyView) string { return formatGlobs(v.Namespaces) }},
				{Name: "WORKLOADS", Value: func(v policyView) string { return formatGlobs(v.Workloads) }},
				{Name: "ALLOWS", Value: func(v policyView) string { return strings.Join(v.Allow, ",") }},
				{Name: "FILTER", Value: func(v policyView) string {
					if v.RequireFilter {
						return "required"
					}
					return ""
				}},
				{Name: "MAX DURATION", Value: func(v policyView) string { return v.MaxDuration }},
				{Name: "WITHHELD ENV", Wide: true, Value: func(v policyView) string { return strings.Join(v.WithheldEnvironment, ",") }},
			})
		}),
	}
}

func newPolicySetCmd(a *cli.App) *cobra.Command {
	p := &operatorv1.Policy{}
	var allow []string
	var maxDuration time.Duration
	cmd := &cobra.Command{
		Use:   "set NAME",
		Short: "Create or replace a policy",
		Example: `  trivet admin policy set readers --order 10 --identities 'client/*' --allow copy
  trivet admin policy set payments --namespaces payments --allow steal --require-filter --max-duration 2h`,
		Args: cli.OneArg("a policy NAME"),
		RunE: a.WithAPI(func(q cli.Request) error {
			p.Name, p.MaxDuration = q.Args[0], int64(maxDuration)
			if err := allowVerbs(p, allow); err != nil {
				return err
			}
			return setPolicy(a, q, p)
		}),
	}
	flags := cmd.Flags()
	flags.Uint32Var(&p.Order, "order", 0, "Evaluation `rank`, lowest first")
	flags.StringSliceVar(&p.Identities, "identities", nil,
		"Identity `patterns` to match, as ROLE/NAME, k8s:USER or a SPIFFE URI; * matches any text (default: all)")
	flags.StringSliceVar(&p.Namespaces, "namespaces", nil, "Namespace `patterns` to match (default: all)")
	flags.StringSliceVar(&p.Workloads, "workloads", nil, "Workload `patterns` to match (default: all)")
	flags.StringSliceVar(&allow, "allow", nil, "Allow these `permissions`: "+strings.Join(verbs, ", "))
	flags.BoolVar(&p.RequireFilter, "require-filter", false, "Require intercepts to filter by header or path")
	flags.DurationVar(&maxDuration, "max-duration", 0, "Maximum intercept duration (default: unlimited)")
	flags.StringSliceVar(&p.WithheldEnvironment, "withhold-env", nil,
		"Hide environment variables that match these `patterns` from the client")
	cli.CompleteFlag(cmd, "allow", cli.CompleteValues(verbs...))
	return cmd
}

// setPolicy stores p, unless a part of it could have no effect.
func setPolicy(a *cli.App, q cli.Request, p *operatorv1.Policy) error {
	existing, _, err := listPolicies(q)
	if err != nil {
		return err
	}
	self, err := a.Identity(q.Ctx)
	if err != nil {
		return err
	}
	// The servers do the same, but the result shows what is stored.
	if err := cmp.Or(pattern.Normalize(p, self.Cluster), checkOrder(p, existing)); err != nil {
		return err
	}
	if err := putPolicy(a, q, &operatorv1.PutPolicyRequest{Policy: p}); err != nil {
		return err
	}
	// RBAC still gives access to a Kubernetes user.
	if len(existing) == 0 && !self.IsKubernetes() && !pattern.Covers(p, new(operatorv1.Policy)) {
		noteFirstPolicy(a, self.Cluster)
	}
	return nil
}

// checkOrder refuses p if an earlier policy would always decide instead, or if p would do that to
// another policy only because of its name.
func checkOrder(p *operatorv1.Policy, existing []*operatorv1.Policy) error {
	for _, other := range existing {
		first, second := other, p
		if p.GetOrder() == other.GetOrder() && p.GetName() < other.GetName() {
			first, second = p, other
		}
		if other.GetName() != p.GetName() && other.GetOrder() <= p.GetOrder() && pattern.Covers(first, second) {
			broad, hidden := first.GetName(), second.GetName()
			return render.Usagef("policy %q would have no effect: %q comes first and matches all that it does", hidden, broad).
				WithHint("set %q with a higher --order than %q, or delete one of them", broad, hidden)
		}
	}
	return nil
}

// noteFirstPolicy says who is left out, because a development cluster is open until its first policy.
func noteFirstPolicy(a *cli.App, cluster string) {
	args := []string{"--identities", "spiffe://" + cluster + "/operator/*", "--allow", strings.Join(verbs, ",")}
	out := a.Printer()
	out.Notef("This is the first policy: users whom no policy matches, even operators, cannot intercept or observe workloads.")
	quoted := render.Map(append(args, a.ClusterArgs()...), errs.ShellQuote)
	out.Notef("To allow operators everything: trivet admin policy set operators %s", strings.Join(quoted, " "))
}

func newAllowCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:     "allow NAME PERMISSION[,PERMISSION...]",
		Short:   "Add permissions to a policy",
		Example: "  trivet admin policy allow payments connect,env",
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) != 2 {
				return render.Usagef("expected a policy NAME and permissions").
					WithHint("for example: trivet admin policy allow payments connect,env")
			}
			return nil
		},
		RunE: a.WithAPI(func(q cli.Request) error {
			policies, _, err := listPolicies(q)
			if err != nil {
				return err
			}
			i := slices.IndexFunc(policies, func(p *operatorv1.Policy) bool { return p.GetName() == q.Args[0] })
			if i < 0 {
				return errs.Errorf(codes.NotFound, "policy %q not found", q.Args[0]).
					WithHint("run `trivet admin policy list` to see the policies")
			}
			p := policies[i]
			if err := allowVerbs(p, strings.Split(q.Args[1], ",")); err != nil {
				return err
			}
			return putPolicy(a, q, &operatorv1.PutPolicyRequest{Policy: p, IfModifyRevision: &p.ModifyRevision})
		}),
		ValidArgsFunction: cli.CompleteFirstArg(a.CompletePolicies()),
	}
}

func listPolicies(q cli.Request) (policies []*operatorv1.Policy, revision uint64, err error) {
	return listing.AllPages(func(page *operatorv1.Page) ([]*operatorv1.Policy, string, uint64, error) {
		r, err := q.API.ListPolicies(q.Ctx, &operatorv1.ListPoliciesRequest{Page: page})
		return r.GetPolicies(), r.GetNextPageToken(), r.GetRevision(), err
	})
}

// putPolicy stores a policy and prints the result.
func putPolicy(a *cli.App, q cli.Request, req *operatorv1.PutPolicyRequest) error {
	r, err := q.API.PutPolicy(q.Ctx, req)
	if err != nil {
		return err
	}
	v := viewPolicy(req.GetPolicy())
	v.ModifyRevision = r.GetRevision()
	return a.Printer().Resultf(v, "policy %s set (revision %d)", v.Name, v.ModifyRevision)
}

func newDeleteCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "delete NAME",
		Short: "Delete a policy",
		Long:  `Intercepts and connections that depend on the policy end within two seconds.`,
		Args:  cli.OneArg("a policy NAME"),
		RunE: a.WithAPI(func(q cli.Request) error {
			r, err := q.API.DeletePolicy(q.Ctx, &operatorv1.DeletePolicyRequest{Name: q.Args[0]})
			if err != nil {
				return err
			}
			v := map[string]any{"name": q.Args[0], "revision": r.GetRevision()}
			return a.Printer().Resultf(v, "policy %s deleted", q.Args[0])
		}),
		ValidArgsFunction: cli.CompleteFirstArg(a.CompletePolicies()),
	}
}
