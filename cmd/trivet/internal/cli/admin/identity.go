package admin

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/auth/pki"
	"trivet/internal/render"
	"trivet/internal/rpc/listing"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// identityView is the output form of an identity's access status.
type identityView struct {
	Identity   string     `json:"identity"`
	Denied     bool       `json:"denied"`
	Reason     string     `json:"reason,omitempty"`
	Namespaces []string   `json:"namespaces,omitempty"`
	Subnets    []string   `json:"subnets,omitempty"`
	ChangedAt  *time.Time `json:"changedAt,omitempty"`
}

func viewIdentity(i *operatorv1.Identity) identityView {
	return identityView{
		Identity: i.GetUri(), Denied: i.GetDenied(), Reason: i.GetReason(), ChangedAt: render.OptionalTime(i.GetChangedAt()),
		Namespaces: i.GetScope().GetNamespaces(), Subnets: i.GetScope().GetSubnets(),
	}
}

// NewIdentityCommand returns the "trivet identity" command.
func NewIdentityCommand(a *cli.App) *cobra.Command {
	identity := cli.Group(&cobra.Command{
		Use:   "identity",
		Short: "Deny or restore access for identities",
		Long: `Deny or restore access for identities.

Servers reject all requests and certificate renewals from a denied identity, and
end its intercepts and connections within two seconds. Specify an identity as
ROLE/NAME or as a SPIFFE URI. A Kubernetes user is k8s:USER, in all roles.

A denial revokes the identity's certificates and the tokens that it created for
good. After "allow", the identity needs a new token or Kubernetes login.`,
		Example: `  trivet identity deny client/alice --reason 'laptop stolen'
  trivet identity allow client/alice
  trivet identity deny k8s:alice@example.com`,
	})
	identity.AddCommand(newIdentityListCmd(a), newIdentitySetCmd(a, true), newIdentitySetCmd(a, false), newRestrictCmd(a))
	return identity
}

func newIdentityListCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "list",
		Short: "List identities that have been denied, allowed or restricted",
		Args:  cli.NoArgs,
		RunE: a.WithAPI(func(q cli.Request) error {
			all, revision, err := listing.AllPages(func(page *operatorv1.Page) ([]*operatorv1.Identity, string, uint64, error) {
				r, err := q.API.ListIdentities(q.Ctx, &operatorv1.ListIdentitiesRequest{Page: page})
				return r.GetIdentities(), r.GetNextPageToken(), r.GetRevision(), err
			})
			if err != nil {
				return err
			}
			return render.List(a.Printer(), render.Map(all, viewIdentity), revision, "identities", []render.Column[identityView]{
				{Name: "IDENTITY", Value: func(i identityView) string { return i.Identity }},
				{Name: "DENIED", Value: func(i identityView) string { return render.YesNo(i.Denied) }},
				{Name: "AGE", Value: func(i identityView) string { return a.Age(i.ChangedAt) }},
				{Name: "SCOPE", Value: func(i identityView) string { return strings.Join(slices.Concat(i.Namespaces, i.Subnets), ",") }},
				{Name: "REASON", Value: func(i identityView) string { return i.Reason }},
			})
		}),
	}
}

// newIdentitySetCmd returns the deny command if denied is set, and otherwise the allow
// command.
func newIdentitySetCmd(a *cli.App, denied bool) *cobra.Command {
	cmd := &cobra.Command{Use: "allow IDENTITY", Short: "Restore access for a denied identity", Args: cli.OneArg("an identity, such as client/alice")}
	var reason string
	if denied {
		cmd.Use, cmd.Short = "deny IDENTITY", "Deny all access for an identity"
		cmd.Flags().StringVar(&reason, "reason", "", "Show this `text` to the denied user")
	}
	cmd.RunE = a.WithAPI(func(q cli.Request) error {
		uri, err := identityURI(q.Ctx, a, q.Args[0])
		if err != nil {
			return err
		}
		if _, err := q.API.SetIdentity(q.Ctx, &operatorv1.SetIdentityRequest{Uri: uri, Denied: denied, Reason: reason}); err != nil {
			return err
		}
		outcome := "allowed"
		if denied {
			outcome = "denied"
		}
		a.Printer().Notef("%s %s", uri, outcome)
		return nil
	})
	return cmd
}

func newRestrictCmd(a *cli.App) *cobra.Command {
	scope := new(operatorv1.NodeScope)
	cmd := &cobra.Command{
		Use:   "restrict node/NAME",
		Short: "Limit the namespaces and addresses of a node's pods",
		Long: `Limit the namespaces and addresses of a node's pods.

Servers ignore all other pods that the node reports. You can restrict a node
before it enrolls. Without flags, the command removes the restrictions.`,
		Example: "  trivet identity restrict node/web-1 --namespaces shop --subnets 10.1.7.0/24",
		Args:    cli.OneArg("a node identity, such as node/web-1"),
		RunE: a.WithAPI(func(q cli.Request) error {
			uri, err := identityURI(q.Ctx, a, q.Args[0])
			if err != nil {
				return err
			}
			if _, err := q.API.SetIdentity(q.Ctx, &operatorv1.SetIdentityRequest{Uri: uri, Scope: scope}); err != nil {
				return err
			}
			a.Printer().Notef("restrictions of %s set", uri)
			return nil
		}),
	}
	cmd.Flags().StringSliceVar(&scope.Namespaces, "namespaces", nil, "Namespace `patterns` (default: all)")
	cmd.Flags().StringSliceVar(&scope.Subnets, "subnets", nil, "`CIDRs` of pod addresses (default: all)")
	return cmd
}

// identityURI expands ROLE/NAME or k8s:USER to a SPIFFE URI in the current cluster.
func identityURI(ctx context.Context, a *cli.App, text string) (string, error) {
	if strings.HasPrefix(text, "spiffe://") {
		return text, nil
	}
	self, err := a.Identity(ctx)
	if err != nil {
		return "", err
	}
	if user, ok := strings.CutPrefix(text, pki.KubernetesPrefix); ok {
		text = string(pki.RoleClient) + "/" + pki.KubernetesName(user)
	}
	role, name, _ := strings.Cut(text, "/")
	id := pki.ID{Cluster: self.Cluster, Role: pki.Role(role), Name: name}
	if err := id.Validate(); err != nil {
		return "", render.Usagef("invalid identity %q: %w", text, err).WithHint("use ROLE/NAME, such as client/alice, or k8s:USER")
	}
	return id.String(), nil
}
