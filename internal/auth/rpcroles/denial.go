package rpcroles

import (
	"slices"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/kube"
)

// ReasonRole means that the caller's role may not call the RPC.
const ReasonRole = "ROLE_NOT_ALLOWED"

// Denial returns the error for a caller who has none of the roles that a call allows.
func Denial(id pki.ID, call string, allowed []pki.Role) error {
	err := errs.New(codes.PermissionDenied, ReasonRole, "role %s may not call %s", id.Role, call)
	user, isKubernetes := strings.CutPrefix(id.Name, pki.KubernetesPrefix)
	// The hint asks for the least powerful role that would do.
	for _, role := range roles(pki.RoleViewer, pki.RoleDebug, pki.RoleOperator) {
		switch {
		case !slices.Contains(allowed, role):
		case isKubernetes:
			err.Message += ": missing RBAC rule " + kube.RoleRule(string(role)).String()
			return err.WithHint("%s", kube.RoleDenied(user, string(role)).Hint)
		case id.Role.IsUser():
			return err.WithHint("ask an operator for a token: trivet admin token create --role %s --name %s",
				role, errs.ShellQuote(id.Name))
		}
	}
	return err.WithHint("use a certificate with one of the roles %v", allowed)
}
