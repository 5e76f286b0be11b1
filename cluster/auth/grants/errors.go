//go:build linux

package grants

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/cluster/auth/roles"
	"trivet/fsm"
	"trivet/internal/errs"
	"trivet/internal/kube"
	commandv1 "trivet/proto/trivet/command/v1"
)

// Error reasons.
const (
	// ReasonNoPolicy means that no policy matches the request.
	ReasonNoPolicy = "POLICY_NO_MATCH"
	// ReasonNotManaged means that the upstream port does not serve the namespace.
	ReasonNotManaged = "NAMESPACE_NOT_MANAGED"
	// ReasonChanged ends a watch whose caller can see more than when it began.
	ReasonChanged = "ACCESS_CHANGED"
)

var errUpstreamReplace = errs.New(codes.PermissionDenied, fsm.ReasonUpstreamNotAllowed,
	"a client without a certificate or a token may not replace a container").
	WithHint("use trivet's own client, or ask an operator to set the chart value telepresence.allowReplace " +
		"(upstream.allowReplace in server.yaml)")

// IsDenied reports whether err is a definite refusal.
func IsDenied(err error) bool {
	return err != nil && (errs.Code(err) == codes.PermissionDenied || errs.Reason(err) == ReasonNotManaged)
}

// Explain returns the message and the hint of err in one line.
func Explain(err error) string {
	e := errs.From(err)
	return strings.TrimSuffix(e.Message+"; "+e.Hint, "; ")
}

// NotManaged returns an error whose code and text Telepresence prescribes.
func NotManaged(namespace string) error {
	return errs.New(codes.FailedPrecondition, ReasonNotManaged, "namespace %s is not managed", namespace)
}

func checkDenyList(root *fsm.Root, sub Subject) error {
	if row, _ := root.Identity(sub.Identity); row.GetDenied() {
		return roles.DeniedError(sub.Identity, row.GetReason())
	}
	return nil
}

func reservedNamespace(namespace string) error {
	return errs.Errorf(codes.PermissionDenied, "namespace %s contains trivet itself, so no grant applies to it", namespace).
		WithHint("choose another namespace; trivet needs one of its own")
}

// describe names the permission that r needs.
func (r Request) describe() string {
	if r.Verb == Use || r.Verb == List {
		return "access to " + r.target()
	}
	return fmt.Sprintf("%q on %s", r.Verb, r.target())
}

func deniedByRBAC(sub Subject, req Request) error {
	rule := kube.WorkloadRule(strings.Join(verbNames(req.Verb.sufficient()), ", "), req.Namespace, "")
	hint := "an administrator can grant it with: " + kube.BindCommand("trivet-developer", req.Namespace, sub.username())
	if req.Namespace == "default" { // which the user has probably not chosen
		hint = "if you meant another namespace, pass -n NAMESPACE; otherwise, " + hint
	}
	return errs.New(codes.PermissionDenied, kube.ReasonForbidden, "user %q is not allowed %s: missing RBAC rule %s",
		sub.username(), req.describe(), rule).
		WithHint("%s", hint)
}

func deniedByDefault(sub Subject, req Request) *errs.Error {
	// The hash keeps the command from replacing another user's policy.
	name := fmt.Sprintf("%.63s-%.4x", cmp.Or(req.Namespace, "all"), sha256.Sum256([]byte(sub.Identity)))
	return errs.New(codes.PermissionDenied, ReasonNoPolicy, "no policy allows %s %s", sub.Identity, req.describe()).
		WithHint("an operator can grant it with: trivet admin policy set %s --identities %s --namespaces %s --allow %s",
			errs.ShellQuote(name), errs.ShellQuote(sub.Identity), errs.ShellQuote(cmp.Or(req.Namespace, "*")), req.Verb.least())
}

func deniedByPolicy(p *commandv1.PolicyRow, req Request) error {
	// The policy's patterns may name other teams, so the hint does not repeat them.
	return errs.New(codes.PermissionDenied, fsm.ReasonPolicyDenied, "policy %q does not allow %s", p.GetName(), req.describe()).
		WithHint("an operator can grant it with: trivet admin policy allow %s %s", errs.ShellQuote(p.GetName()), req.Verb.least())
}
