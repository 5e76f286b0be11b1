package admin

import (
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/auth/pki"
	"trivet/internal/output/render"
	"trivet/internal/rpc/listing"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// tokenView is the output form of a token. Only "token create" sets the secret.
type tokenView struct {
	ID        string     `json:"id"`
	Role      string     `json:"role"`
	Name      string     `json:"name"`
	UsesLeft  uint32     `json:"usesLeft"`
	Used      uint32     `json:"used"`
	ExpiresAt *time.Time `json:"expiresAt,omitempty"`
	Revoked   bool       `json:"revoked,omitempty"`
	CreatedBy string     `json:"createdBy,omitempty"`
	CreatedAt *time.Time `json:"createdAt,omitempty"`
	Token     string     `json:"token,omitempty"`
}

func viewToken(t *operatorv1.Token) tokenView {
	return tokenView{
		ID:        t.GetId(),
		Role:      t.GetRole(),
		Name:      t.GetNameGlob(),
		UsesLeft:  t.GetUsesLeft(),
		Used:      t.GetUsed(),
		ExpiresAt: render.OptionalTime(t.GetExpiresAt()),
		Revoked:   t.GetRevoked(),
		CreatedBy: t.GetCreatedBy(),
		CreatedAt: render.OptionalTime(t.GetCreatedAt()),
	}
}

// state returns the value of the STATE column.
func (t tokenView) state(now time.Time) string {
	switch {
	case t.Revoked:
		return "revoked"
	case t.ExpiresAt != nil && !now.Before(*t.ExpiresAt):
		return "expired"
	case t.UsesLeft == 0:
		return "used"
	}
	return "active"
}

func newTokenCmd(a *cli.App) *cobra.Command {
	token := cli.Group(&cobra.Command{
		Use:   "token",
		Short: "Manage enrollment tokens",
		Long: `The holder of a token can exchange it for a certificate. The token determines
the certificate's role and the names that it may have. Users pass the token to
"trivet login". Servers and nodes read it from --token or from their
configuration.

Requires the operator role.`,
	})
	token.AddCommand(newCreateCmd(a), newTokenListCmd(a), newRevokeCmd(a))
	return token
}

func newCreateCmd(a *cli.App) *cobra.Command {
	req := &operatorv1.CreateTokenRequest{}
	var ttl time.Duration
	cmd := &cobra.Command{
		Use:   "create --role ROLE",
		Short: "Create an enrollment token",
		Long:  `The token is printed once and cannot be retrieved later.`,
		Example: `  trivet admin token create --role client --name alice
  trivet admin token create --role node --name 'node-*' --uses 10 --ttl 24h`,
		Args: cli.NoArgs,
		RunE: a.WithAPI(func(q cli.Request) error {
			if req.GetRole() == "" {
				return render.Usagef("--role is required").WithHint("use one of: %s", strings.Join(roleNames(), ", "))
			}
			if ttl == 0 || req.GetUses() == 0 { // the server would take its default
				return render.Usagef("--ttl and --uses must be more than 0").WithHint("every token has both limits")
			}
			req.Ttl = int64(ttl)
			resp, err := q.API.CreateToken(q.Ctx, req)
			if err != nil {
				return err
			}
			v := viewToken(resp.GetToken())
			v.Token = resp.GetSecret()
			p := a.Printer()
			p.Notef("token %s created: role %s, names %q, uses %d, expires %s",
				v.ID, v.Role, v.Name, v.UsesLeft, v.ExpiresAt.Format(time.RFC3339))
			return p.Resultf(v, "%s", v.Token)
		}),
	}
	f := cmd.Flags()
	f.StringVar(&req.Role, "role", "", "Certificate `role`: "+strings.Join(roleNames(), ", "))
	f.StringVar(&req.NameGlob, "name", "*", "Allow only identities with this `name`; * matches any text")
	f.Uint32Var(&req.Uses, "uses", 1, "Maximum `number` of enrollments")
	f.DurationVar(&ttl, "ttl", time.Hour, "Token lifetime")
	cli.CompleteFlag(cmd, "role", cli.CompleteValues(roleNames()...))
	return cmd
}

func roleNames() []string {
	return render.Map(pki.Roles(), func(r pki.Role) string { return string(r) })
}

func newTokenListCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "list",
		Short: "List enrollment tokens",
		Args:  cli.NoArgs,
		RunE: a.WithAPI(func(q cli.Request) error {
			tokens, revision, err := listing.AllPages(func(page *operatorv1.Page) ([]*operatorv1.Token, string, uint64, error) {
				r, err := q.API.ListTokens(q.Ctx, &operatorv1.ListTokensRequest{Page: page})
				return r.GetTokens(), r.GetNextPageToken(), r.GetRevision(), err
			})
			if err != nil {
				return err
			}
			return render.List(a.Printer(), render.Map(tokens, viewToken), revision, "tokens", []render.Column[tokenView]{
				{Name: "ID", Value: func(t tokenView) string { return t.ID }},
				{Name: "ROLE", Value: func(t tokenView) string { return t.Role }},
				{Name: "NAME", Value: func(t tokenView) string { return t.Name }},
				{Name: "STATE", Value: func(t tokenView) string { return t.state(a.Now()) }},
				{Name: "USED", Value: func(t tokenView) string {
					return strconv.FormatUint(uint64(t.Used), 10) + "/" + strconv.FormatUint(uint64(t.Used)+uint64(t.UsesLeft), 10)
				}},
				{Name: "EXPIRES", Value: func(t tokenView) string {
					if t.ExpiresAt == nil {
						return ""
					}
					return t.ExpiresAt.Format(time.RFC3339)
				}},
				{Name: "CREATED BY", Wide: true, Value: func(t tokenView) string { return t.CreatedBy }},
			})
		}),
	}
}

func newRevokeCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "revoke ID",
		Short: "Revoke an enrollment token",
		Long: `Certificates that were already issued remain valid. To block them, use
"trivet admin identity deny".`,
		Args: cli.OneArg("a token ID"),
		RunE: a.WithAPI(func(q cli.Request) error {
			if _, err := q.API.RevokeToken(q.Ctx, &operatorv1.RevokeTokenRequest{Id: q.Args[0]}); err != nil {
				return err
			}
			a.Printer().Notef("token %s revoked; use 'trivet admin identity deny' to block certificates already issued", q.Args[0])
			return nil
		}),
	}
}
