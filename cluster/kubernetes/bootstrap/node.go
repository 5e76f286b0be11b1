//go:build linux

package bootstrap

import (
	"context"
	"slices"

	"google.golang.org/grpc/codes"
	authenticationv1 "k8s.io/api/authentication/v1"

	"trivet/fsm"
	"trivet/internal/errs"
	"trivet/internal/kube"
	"trivet/internal/kube/kubeapi"
)

// nodeNameKey is set by Kubernetes 1.30 and later in the review of a pod's token.
const nodeNameKey = "authentication.kubernetes.io/node-name"

// AuthenticateNode returns the name of the Kubernetes node that runs the pod of token.
// It fails with TOKEN_INVALID unless the token has the audience [kube.TokenAudience]
// and belongs to an existing pod with the DaemonSet's ServiceAccount.
func (in *Installation) AuthenticateNode(ctx context.Context, token string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	review := authenticationv1.TokenReview{Spec: authenticationv1.TokenReviewSpec{Token: token, Audiences: []string{kube.TokenAudience}}}
	if err := in.cfg.Client.Create(ctx, kubeapi.TokenReviews, "", &review); err != nil {
		return "", err
	}
	status, account := review.Status, "system:serviceaccount:"+in.cfg.Namespace+":"+nodeAccount
	var problem string
	switch nodes := status.User.Extra[nodeNameKey]; {
	case !status.Authenticated:
		problem = "was rejected by the API server: " + status.Error
	case !slices.Contains(status.Audiences, kube.TokenAudience):
		problem = "has another audience"
	case status.User.Username != account:
		problem = "belongs to " + status.User.Username
	case len(nodes) != 1:
		problem = "is not bound to a pod on a node"
	default:
		return nodes[0], nil
	}
	return "", errs.New(codes.PermissionDenied, fsm.ReasonTokenInvalid, "the ServiceAccount token %s", problem).
		WithHint("use a projected token of %s with the audience %q", account, kube.TokenAudience)
}
