package kubeaccess

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	authenticationv1 "k8s.io/api/authentication/v1"
	authorizationv1 "k8s.io/api/authorization/v1"
	certificatesv1 "k8s.io/api/certificates/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/kube"
	"trivet/internal/kube/kubeapi"
	"trivet/internal/kube/kubelogin"
	"trivet/internal/timing/retry"
)

const (
	// requestTimeout bounds discovery, and signTimeout the wait for a certificate, which
	// may include an election. Each is shorter than a command's default timeout.
	requestTimeout = 10 * time.Second
	signTimeout    = 12 * time.Second
	// bindingGrace is the time that the servers have to let a new grantee log in.
	bindingGrace = 3 * time.Second
	// requestNames is the number of signing requests that a user, or the ServiceAccounts of a
	// namespace, may have at once. The chart's admission policy trivet-login sets it, and the
	// form of their names.
	requestNames = 64
	// credentialID is the user attribute that differs between the tokens of one user.
	credentialID = "authentication.kubernetes.io/credential-id"
)

var (
	selfReviews       = authenticationv1.SchemeGroupVersion.WithResource("selfsubjectreviews")
	selfAccessReviews = authorizationv1.SchemeGroupVersion.WithResource("selfsubjectaccessreviews")
)

// A certificate is the cached form of credentials.
type certificate struct {
	User       string
	Chain, Key []byte
}

// A grant is the result of one login.
type grant struct {
	installation *Installation
	user         string
	credentials  *pki.Credentials
}

// obtain returns credentials for req.
func (c *Cluster) obtain(ctx context.Context, req kubelogin.Request, revoked *pki.Revocations, prepare func(*Installation)) (grant, error) {
	if err := c.Authenticate(ctx); err != nil {
		return grant{}, err
	}
	backoff := retry.Backoff{Min: 100 * time.Millisecond, Max: time.Second}
	for end := time.Now().Add(bindingGrace); ; {
		g, err := c.obtainOnce(ctx, req.Roles, revoked, prepare)
		if !apierrors.IsForbidden(err) {
			return g, err
		}
		if time.Now().After(end) || backoff.Wait(ctx) != nil {
			return g, c.explainForbidden(req, g.user, err)
		}
		prepare = func(*Installation) {} // the port-forwards would be refused too
	}
}

// explainForbidden names the grant that would let user log in. The right to log in follows
// from any grant, so the rule in err is not the one to ask for.
func (c *Cluster) explainForbidden(req kubelogin.Request, user string, err error) error {
	if user == "" || c.opts.ManagerNamespace != "" { // the namespace may be wrong
		return err
	}
	rule := kube.WorkloadRule("steal, copy, replace, connect, env, files, observe", req.Namespace, "")
	role, namespace := "developer", req.Namespace
	if len(req.Roles) > 0 && !slices.Contains(req.Roles, pki.RoleClient) {
		// Suggest the least privilege that suffices.
		least := max(0, slices.IndexFunc(req.Roles, func(r pki.Role) bool { return r != pki.RoleOperator }))
		role, namespace = string(req.Roles[least]), ""
		rule = kube.RoleRule(role)
	}
	hint := "an administrator can grant it with: " + kube.BindCommand("trivet-"+role, namespace, user)
	if namespace == metav1.NamespaceDefault { // which the user has probably not chosen
		hint = "if you meant another namespace, pass -n NAMESPACE; otherwise, " + hint
	}
	return errs.New(codes.PermissionDenied, kube.ReasonForbidden,
		"trivet is not installed in %s, or user %q has no grant: missing RBAC rule %s", c, user, rule).
		WithHint("%s", hint)
}

// obtainOnce is one attempt of obtain. After an error, the grant has at most the user.
func (c *Cluster) obtainOnce(ctx context.Context, roles []pki.Role, revoked *pki.Revocations, prepare func(*Installation)) (grant, error) {
	reviewCtx, cancel := context.WithTimeoutCause(ctx, requestTimeout, fmt.Errorf("no response within %s", requestTimeout))
	defer cancel()
	var (
		user    authenticationv1.UserInfo
		userErr error
		role    pki.Role
		reviews sync.WaitGroup
	)
	reviews.Go(func() { user, userErr = c.reviewUser(reviewCtx) })
	reviews.Go(func() { role = c.reviewRoles(reviewCtx, roles) })
	in, err := c.discover(reviewCtx, prepare)
	reviews.Wait()
	if err := cmp.Or(err, userErr); err != nil {
		return grant{user: user.Username}, err
	}
	// A cached certificate is safe to use only for the same cluster, user and role.
	var key any
	if role != "" {
		key = []any{c.Server, in, kubeapi.NewUser(user), role}
	}
	var cert certificate
	if c.cache.get(key, &cert) {
		creds, err := pki.ParseCredentials([]byte(in.CA), cert.Chain, cert.Key)
		if err == nil && creds.ID.Role == role && isFresh(creds) && revoked.Check(creds.Chain()) == nil {
			return grant{in, cert.User, creds}, nil
		}
	}
	if cert, err = c.requestCertificate(ctx, in, user.Username, roles); err != nil {
		return grant{user: user.Username}, err
	}
	creds, err := pki.ParseCredentials([]byte(in.CA), cert.Chain, cert.Key)
	if err != nil {
		return grant{}, fmt.Errorf("verify the certificate against ConfigMap %s/%s: %w", in.Namespace, kube.ClusterConfigMap, err)
	}
	if user.Username == cert.User {
		c.cache.put(key, cert)
	}
	return grant{in, cert.User, creds}, nil
}

// isFresh reports whether creds are valid and have half of their lifetime left.
func isFresh(creds *pki.Credentials) bool {
	now, issued := time.Now(), creds.NotBefore.Add(pki.Skew)
	return creds.ValidAt(now) == nil && creds.NotAfter.Sub(now) > creds.NotAfter.Sub(issued)/2
}

// reviewUser returns the user as the API server sees it.
func (c *Cluster) reviewUser(ctx context.Context) (authenticationv1.UserInfo, error) {
	var review authenticationv1.SelfSubjectReview
	err := c.client.Load().Create(ctx, selfReviews, "", &review)
	delete(review.Status.UserInfo.Extra, credentialID)
	return review.Status.UserInfo, err
}

// reviewRoles predicts the signer's choice among roles. It returns "" if it cannot.
func (c *Cluster) reviewRoles(ctx context.Context, roles []pki.Role) pki.Role {
	reviews, failures := make([]authorizationv1.SelfSubjectAccessReview, len(roles)), make([]error, len(roles))
	var wg sync.WaitGroup
	for i, role := range roles {
		if role == pki.RoleClient {
			reviews[i].Status.Allowed = true
			break
		}
		reviews[i].Spec.ResourceAttributes = &authorizationv1.ResourceAttributes{
			Group:    kube.Group,
			Resource: "roles",
			Verb:     "use",
			Name:     string(role),
		}
		wg.Go(func() { failures[i] = c.client.Load().Create(ctx, selfAccessReviews, "", &reviews[i]) })
	}
	wg.Wait()
	for i, role := range roles {
		if reviews[i].Status.Allowed && errors.Join(failures[:i]...) == nil {
			return role
		}
	}
	return ""
}

// requestCertificate creates a CertificateSigningRequest and waits for the servers' response.
func (c *Cluster) requestCertificate(ctx context.Context, in *Installation, user string, roles []pki.Role) (certificate, error) {
	ctx, cancel := context.WithTimeout(ctx, signTimeout)
	defer cancel()
	request, key, err := pki.NewCSR()
	if err != nil {
		return certificate{}, err
	}
	csr := newSigningRequest(request, roles)
	if err := c.createRequest(ctx, user, csr); err != nil {
		return certificate{}, err
	}
	chain, err := c.awaitChain(ctx, in, csr)
	return certificate{User: csr.Spec.Username, Chain: chain, Key: key}, err
}

// createRequest creates csr under one of the user's names, waiting until one is free.
func (c *Cluster) createRequest(ctx context.Context, user string, csr *certificatesv1.CertificateSigningRequest) error {
	backoff := retry.Backoff{Min: 10 * time.Millisecond, Max: 200 * time.Millisecond}
	for taken := false; ; taken = true {
		// Jobs that start together would follow each other through the names in any fixed order.
		csr.Name = requestName(user, rand.N(requestNames))
		err := c.client.Load().Create(ctx, kubeapi.SigningRequests, "", csr)
		if apierrors.IsAlreadyExists(err) && backoff.Wait(ctx) == nil {
			continue
		}
		if apierrors.IsAlreadyExists(err) || (taken && ctx.Err() != nil) {
			return errs.New(codes.ResourceExhausted, "ENROLL_RATE", "too many logins of %q are in progress", user).
				WithHint("try again shortly")
		}
		return err
	}
}

// requestName returns the nth name for the signing requests of user. The ServiceAccounts of
// a namespace share theirs.
func requestName(user string, n int) string {
	owner := strings.NewReplacer("/", "_", "%", "_").Replace(user)
	if account, ok := strings.CutPrefix(user, "system:serviceaccount:"); ok {
		namespace, _, _ := strings.Cut(account, ":")
		owner = "system:serviceaccounts:" + namespace
	}
	return fmt.Sprintf("trivet-%d-%s", n, owner)
}

// awaitChain reads csr, through failures of the API server, until it is answered. It polls,
// because the right to watch would reveal all requests and let a user hold endless watches.
func (c *Cluster) awaitChain(ctx context.Context, in *Installation, csr *certificatesv1.CertificateSigningRequest) ([]byte, error) {
	unanswered := notReady(in.Namespace, "the login request "+csr.Name+" was not answered")
	var outage error
	for backoff := (retry.Backoff{Min: 10 * time.Millisecond, Max: 250 * time.Millisecond}); backoff.Wait(ctx) == nil; {
		var now certificatesv1.CertificateSigningRequest
		err := c.client.Load().Get(ctx, kubeapi.SigningRequests, "", csr.Name, &now)
		switch {
		case ctx.Err() != nil:
			// The loop ends and reports the timeout.
		case errs.Reason(err) == kube.ReasonUnavailable:
			outage = err
		case apierrors.IsNotFound(err), err == nil && now.UID != csr.UID: // the servers have deleted it
			return nil, cmp.Or(outage, unanswered)
		case err != nil:
			return nil, err
		case len(now.Status.Certificate) > 0, refusal(&now) != nil:
			return now.Status.Certificate, refusal(&now)
		default:
			outage = nil
		}
	}
	return nil, cmp.Or(outage, unanswered)
}

func newSigningRequest(request []byte, roles []pki.Role) *certificatesv1.CertificateSigningRequest {
	names := make([]string, len(roles))
	for i, role := range roles {
		names[i] = string(role)
	}
	return &certificatesv1.CertificateSigningRequest{
		ObjectMeta: metav1.ObjectMeta{Annotations: map[string]string{kube.RolesAnnotation: strings.Join(names, ",")}},
		Spec: certificatesv1.CertificateSigningRequestSpec{
			Request: request, SignerName: kube.SignerName,
			Usages: []certificatesv1.KeyUsage{certificatesv1.UsageDigitalSignature, certificatesv1.UsageClientAuth},
		},
	}
}

// refusal returns the error in the conditions of csr, if any.
func refusal(csr *certificatesv1.CertificateSigningRequest) error {
	for _, cond := range csr.Status.Conditions {
		if cond.Type != certificatesv1.CertificateFailed && cond.Type != certificatesv1.CertificateDenied {
			continue
		}
		code := codes.PermissionDenied
		if cond.Reason == "ENROLL_RATE" {
			code = codes.ResourceExhausted
		}
		message, hint, _ := strings.Cut(cond.Message, "; ")
		return errs.Errorf(code, "login refused: %s", cmp.Or(message, cond.Reason)).WithHint("%s", hint)
	}
	return nil
}
