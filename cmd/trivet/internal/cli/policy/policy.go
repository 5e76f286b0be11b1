// Package policy implements the "trivet policy" command.
package policy

import (
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/render"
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

// Values of --allow.
const (
	allowSteal   = "steal"
	allowCopy    = "copy"
	allowReplace = "replace"
)

var modes = []string{allowSteal, allowCopy, allowReplace}

func viewPolicy(p *operatorv1.Policy) policyView {
	v := policyView{
		Name: p.GetName(), Order: p.GetOrder(), Identities: p.GetIdentities(), Namespaces: p.GetNamespaces(), Workloads: p.GetWorkloads(),
		Allow: []string{}, RequireFilter: p.GetRequireFilter(), WithheldEnvironment: p.GetWithheldEnvironment(), ModifyRevision: p.GetModifyRevision(),
	}
	for i, allowed := range []bool{p.GetAllowSteal(), p.GetAllowCopy(), p.GetAllowReplace()} {
		if allowed {
			v.Allow = append(v.Allow, modes[i])
		}
	}
	if d := p.GetMaxDuration(); d > 0 {
		v.MaxDuration = time.Duration(d).String()
	}
	return v
}

// NewCommand returns the "trivet policy" command.
func NewCommand(a *cli.App) *cobra.Command {
	policy := cli.Group(&cobra.Command{
		Use:   "policy",
		Short: "Manage intercept policies",
		Long: `Manage intercept policies.

Policies are evaluated by order, then by name, and the first match decides
whether a new intercept is allowed. With no policies, all intercepts are
allowed. Otherwise, an intercept that matches no policy is denied.

Changing policies requires the operator role.`,
	})
	policy.AddCommand(newListCmd(a), newSetCmd(a), newDeleteCmd(a))
	return policy
}

// formatGlobs formats patterns for a table. An empty list matches everything.
func formatGlobs(globs []string) string {
	if len(globs) == 0 {
		return "*"
	}
	return strings.Join(globs, ",")
}

func newListCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "list",
		Short: "List policies in evaluation order",
		Args:  cli.NoArgs,
		RunE: a.WithAPI(func(q cli.Request) error {
			policies, revision, err := cli.AllPages(func(page *operatorv1.Page) ([]*operatorv1.Policy, string, uint64, error) {
				r, err := q.API.ListPolicies(q.Ctx, &operatorv1.ListPoliciesRequest{Page: page})
				return r.GetPolicies(), r.GetNextPageToken(), r.GetRevision(), err
			})
			if err != nil {
				return err
			}
			rows := cli.Map(policies, viewPolicy)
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

func newSetCmd(a *cli.App) *cobra.Command {
	p := &operatorv1.Policy{}
	var allow []string
	var maxDuration time.Duration
	cmd := &cobra.Command{
		Use:   "set NAME",
		Short: "Create or replace a policy",
		Example: `  trivet policy set readers --order 10 --identities 'spiffe://prod/client/*' --allow copy
  trivet policy set payments --namespaces payments --allow steal --require-filter --max-duration 2h`,
		Args: cli.OneArg("a policy NAME"),
		RunE: a.WithAPI(func(q cli.Request) error {
			p.Name, p.MaxDuration = q.Args[0], int64(maxDuration)
			for _, mode := range allow {
				switch mode {
				case allowSteal:
					p.AllowSteal = true
				case allowCopy:
					p.AllowCopy = true
				case allowReplace:
					p.AllowReplace = true
				default:
					return cli.Usagef("unknown --allow value %q", mode).WithHint("use one of: %s", strings.Join(modes, ", "))
				}
			}
			r, err := q.API.PutPolicy(q.Ctx, &operatorv1.PutPolicyRequest{Policy: p})
			if err != nil {
				return err
			}
			p.ModifyRevision = r.GetRevision()
			return render.Object(a.Printer(), viewPolicy(p), func(w io.Writer) error {
				_, err := fmt.Fprintf(w, "policy %s set (revision %d)\n", p.GetName(), r.GetRevision())
				return err
			})
		}),
	}
	flags := cmd.Flags()
	flags.Uint32Var(&p.Order, "order", 0, "Evaluation order, lowest first")
	flags.StringSliceVar(&p.Identities, "identities", nil, "SPIFFE URI `patterns` to match; * does not match a slash (default: all)")
	flags.StringSliceVar(&p.Namespaces, "namespaces", nil, "Namespace `patterns` to match (default: all)")
	flags.StringSliceVar(&p.Workloads, "workloads", nil, "Workload `patterns` to match (default: all)")
	flags.StringSliceVar(&allow, "allow", nil, "Intercept `modes` to allow: steal, copy, replace")
	flags.BoolVar(&p.RequireFilter, "require-filter", false, "Require intercepts to filter by header or path")
	flags.DurationVar(&maxDuration, "max-duration", 0, "Maximum intercept duration (default: unlimited)")
	flags.StringSliceVar(&p.WithheldEnvironment, "withhold-env", nil, "Hide environment variables that match these `patterns` from the client")
	cli.CompleteFlag(cmd, "allow", cli.CompleteValues(modes...))
	return cmd
}

func newDeleteCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "delete NAME",
		Short: "Delete a policy",
		Long: `Delete a policy.

Deleting the last policy allows all intercepts.`,
		Args: cli.OneArg("a policy NAME"),
		RunE: a.WithAPI(func(q cli.Request) error {
			r, err := q.API.DeletePolicy(q.Ctx, &operatorv1.DeletePolicyRequest{Name: q.Args[0]})
			if err != nil {
				return err
			}
			v := map[string]any{"name": q.Args[0], "revision": r.GetRevision()}
			return render.Object(a.Printer(), v, func(w io.Writer) error {
				_, err := fmt.Fprintf(w, "policy %s deleted\n", q.Args[0])
				return err
			})
		}),
		ValidArgsFunction: cli.CompleteFirstArg(a.CompletePolicies()),
	}
}
