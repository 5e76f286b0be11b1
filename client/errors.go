package client

import (
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/kube"
	"trivet/internal/rpc/serverpool"
)

// ErrorDetails is the structured form of an error. See [Details].
type ErrorDetails struct {
	// Code is the gRPC status code.
	Code codes.Code
	// Reason is one of the stable identifiers in docs/reference/reasons.md, or else
	// the name of Code, such as NOT_FOUND. The Reason constants cover the common cases.
	Reason string
	// Message describes the underlying failure in one line.
	Message string
	// Hint suggests a remedy to the user. It may be empty.
	Hint string
	// RetryAfter, if positive, is the delay that the server requested before a retry.
	RetryAfter time.Duration
}

// Details inspects an error, possibly wrapped, from this package or from any
// trivet RPC. Other errors get a generic code and reason. It returns the zero
// value if err is nil.
func Details(err error) ErrorDetails {
	e := errs.From(err)
	if e == nil {
		return ErrorDetails{}
	}
	return ErrorDetails{Code: e.Code, Reason: e.Reason, Message: e.Message, Hint: e.Hint, RetryAfter: e.RetryAfter}
}

// Reason is shorthand for Details(err).Reason.
func Reason(err error) string { return Details(err).Reason }

// Reasons for connection errors.
const (
	// ReasonNoServer means that no server is reachable.
	ReasonNoServer = serverpool.ReasonNoServer
)

// Reasons for context and credential errors.
const (
	// ReasonNoContext means that the context file or the named context does not exist.
	ReasonNoContext = "NO_CONTEXT"
	// ReasonForeignCA means that the client and the server do not trust the same CA.
	ReasonForeignCA = pki.ReasonForeignCA
	// ReasonCertRevoked means that the certificate predates a denial or has a retired issuer.
	ReasonCertRevoked = pki.ReasonRevoked
)

// Reasons for errors on Kubernetes.
const (
	// ReasonNoKubeconfig means that the kubeconfig or its named context does not exist, or that
	// the program does not import [trivet/client/kubeconfig].
	ReasonNoKubeconfig = kube.ReasonNoKubeconfig
	// ReasonNotInstalled means that the cluster has no trivet installation.
	ReasonNotInstalled = kube.ReasonNotInstalled
	// ReasonKubernetesUnavailable means that the API server is down or slow.
	ReasonKubernetesUnavailable = kube.ReasonUnavailable
)

// Reasons for port forwarding errors.
const (
	// ReasonPortNotForwardable means that the pod has no such port or uses the host network.
	ReasonPortNotForwardable = "PORT_NOT_FORWARDABLE"
	// ReasonPortUnreachable means that the pod does not accept connections on the port.
	ReasonPortUnreachable = "POD_PORT_UNREACHABLE"
)

// Reasons for session and intercept errors.
const (
	// ReasonSessionNotFound means that the session has expired on the manager.
	ReasonSessionNotFound = "SESSION_NOT_FOUND"
	// ReasonWorkloadNotFound means that no node has reported the workload.
	ReasonWorkloadNotFound = "WORKLOAD_NOT_FOUND"
	// ReasonPodNotServed means that the pods run in a sandbox, or on nodes without trivet.
	ReasonPodNotServed = "POD_NOT_SERVED"
	// ReasonNameTaken means that the session already has an intercept with that name.
	ReasonNameTaken = "INTERCEPT_EXISTS"
	// ReasonConflict means that another intercept holds the port.
	ReasonConflict = "INTERCEPT_CONFLICT"
	// ReasonRefused means that an agent rejected the intercept.
	ReasonRefused = "INTERCEPT_REFUSED"
	// ReasonNodeUnreachable means that the session has no tunnel to a node.
	ReasonNodeUnreachable = "NODE_UNREACHABLE"
	// ReasonFallback means that intercepted connections did not reach the client.
	ReasonFallback = "TRAFFIC_MISSED"
	// ReasonUpstreamAgent means that the workload's agent is not a trivet node.
	ReasonUpstreamAgent = "UPSTREAM_AGENT"
	// ReasonRemoved means that the intercept was removed.
	ReasonRemoved = "INTERCEPT_REMOVED"
	// ReasonDeleted means that the intercept's owner deleted it from another process.
	ReasonDeleted = "INTERCEPT_DELETED"
	// ReasonRevoked means that the user lost access to an intercepted workload.
	ReasonRevoked = "INTERCEPT_REVOKED"
	// ReasonDenied means that the user is on the deny list.
	ReasonDenied = "IDENTITY_DENIED"
	// ReasonLeaseExpired means that the intercept's lease has ended.
	ReasonLeaseExpired = "LEASE_EXPIRED"
	// ReasonNoListener means that no process is listening on the local port.
	ReasonNoListener = "NO_LISTENER"
)
