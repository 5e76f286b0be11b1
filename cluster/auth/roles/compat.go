package roles

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"path"
	"regexp"
	"slices"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	authenticationv1 "k8s.io/api/authentication/v1"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/kube"
)

// Confinement restricts the unauthenticated peers on the compat port.
type Confinement struct {
	// Clients, Agents and Modules admit Telepresence clients, Telepresence agents and
	// Tricorder agents, respectively.
	Clients, Agents, Modules bool
	// Namespaces lists the accessible namespaces. "*" allows all.
	Namespaces []string
	// AllowReplace lets clients without a token replace containers where no policy matches.
	AllowReplace bool
}

// Allows reports whether namespace is accessible. The empty namespace stands for
// all and requires "*".
func (c *Confinement) Allows(namespace string) bool {
	return c.AllowsAll() || (namespace != "" && slices.Contains(c.Namespaces, namespace))
}

// AllowsAll reports whether every namespace is accessible.
func (c *Confinement) AllowsAll() bool { return slices.Contains(c.Namespaces, "*") }

type confinedKey struct{}

// Confined returns the confinement of an RPC on the compat port, or nil for any
// other RPC.
func Confined(ctx context.Context) *Confinement {
	c, _ := ctx.Value(confinedKey{}).(*Confinement)
	return c
}

// compatPrefix starts the names of compat peers. It is not valid in a certificate,
// so the names cannot collide.
const compatPrefix = "compat:"

// CompatNode returns the internal name of a node reported by an unauthenticated
// agent. It never equals the name of an enrolled node.
func CompatNode(name string) string { return compatPrefix + name }

// MachineOf undoes [CompatNode]. It returns other names unchanged.
func MachineOf(node string) string { return strings.TrimPrefix(node, compatPrefix) }

// maxClientName is the longest client name in an identity, in characters.
const maxClientName = 128

// SessionOwner returns the identity of a new client session. Unauthenticated
// clients share an address behind port-forwards, so the name that they claim is
// appended, as in "compat:127.0.0.1:alice@laptop".
func SessionOwner(ctx context.Context, clientName string) string {
	id := Caller(ctx)
	if strings.HasPrefix(id.Name, compatPrefix) {
		id.Name += fmt.Sprintf(":%.*s", maxClientName, unsafeInName.ReplaceAllString(clientName, "_"))
	}
	return id.String()
}

// unsafeInName matches characters that could evade a policy's pattern or forge
// audit output.
var unsafeInName = regexp.MustCompile(`[^\pL\pN@._-]`)

// Manager RPCs allowed on the compat port: the RPCs that stock peers call.
var (
	compatAny = []string{
		"Version", "GetClientConfig", "GetTelepresenceAPI", "GetKnownWorkloadKinds", "GetAgentImageFQN", "GetLicense",
		"CanConnectAmbassadorCloud", "GetCloudConfig", "Remain", "Depart", "WatchIntercepts", "WatchInterceptsDelta", "GetIntercept",
		"WatchDial", "Tunnel", "ReportMetrics", "WatchAgents", "WatchAgentsNS",
	}
	compatClients = []string{
		"GetAgentConfig", "GetLogs", "ArriveAsClient", "ReconnectClient", "WatchAgentPods", "WatchAgentPodsDelta",
		"WatchAgentPodsInNamespacesDelta", "WatchAgentsDelta", "WatchWorkloads", "WatchClusterInfo", "EnsureAgent", "UninstallAgents",
		"PrepareIntercept", "CreateIntercept", "RemoveIntercept", "UpdateIntercept", "Lookup", "LookupDNS", "SetLogLevel",
	}
	compatAgents = []string{
		"ArriveAsAgent", "ReconnectAgent", "WatchLogLevel", "ReviewIntercept", "WatchLookupDNS", "AgentLookupDNSResponse",
	}
)

const healthService = "/grpc.health.v1.Health/"

// A CompatGuard authorizes RPCs on the compat port, and adapts their errors to stock peers.
type CompatGuard struct {
	Confinement *Confinement
	// Cluster is the trust domain of the identities it assigns.
	Cluster string
	Logger  *slog.Logger
	// ReviewToken is set on Kubernetes and returns the owner of a bearer token. Clients
	// without one must then use a port-forward, or are rejected if RequireToken is set.
	ReviewToken  func(ctx context.Context, token string) (authenticationv1.UserInfo, error)
	RequireToken bool

	methods map[string]bool
	denials denialCounter
}

// NewCompatGuard returns a guard that allows the RPCs enabled by c.
func NewCompatGuard(c *Confinement, cluster string, logger *slog.Logger) *CompatGuard {
	g := &CompatGuard{Confinement: c, Cluster: cluster, Logger: logger, methods: make(map[string]bool)}
	add := func(names []string) {
		for _, n := range names {
			g.methods[mgrSvc+n] = true
		}
	}
	if c.Clients || c.Agents {
		add(compatAny)
	}
	if c.Clients {
		add(compatClients)
	}
	if c.Agents {
		add(compatAgents)
	}
	if c.Modules {
		g.methods[deployerSvc+"DeployModule"] = true
		g.methods[collectorSvc+"ReportProcess"] = true
	}
	for _, n := range []string{"Check", "Watch", "List"} {
		g.methods[healthService+n] = true
	}
	return g
}

// Denials returns the number of denied RPCs by reason, in a new map.
func (g *CompatGuard) Denials() map[string]uint64 { return g.denials.snapshot() }

// Unary is a grpc.UnaryServerInterceptor.
func (g *CompatGuard) Unary(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	ctx, err := g.authorize(ctx, info.FullMethod)
	if err != nil {
		return nil, errs.PlainStatus(err)
	}
	resp, err := next(ctx, req)
	return resp, errs.PlainStatus(err)
}

// Stream is a grpc.StreamServerInterceptor.
func (g *CompatGuard) Stream(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	ctx, err := g.authorize(ss.Context(), info.FullMethod)
	if err != nil {
		return errs.PlainStatus(err)
	}
	return errs.PlainStatus(next(srv, &callerStream{ss, ctx}))
}

// authorize checks method and returns a context with an identity derived from the
// caller's bearer token or IP address.
func (g *CompatGuard) authorize(ctx context.Context, method string) (context.Context, error) {
	p, ok := peer.FromContext(ctx)
	if !ok {
		return nil, errs.New(codes.Unauthenticated, ReasonNoIdentity, "RPC has no peer information")
	}
	host, _, err := net.SplitHostPort(p.Addr.String())
	if err != nil {
		return nil, errs.New(codes.Unauthenticated, ReasonNoIdentity, "parse peer address %q: %w", p.Addr, err)
	}
	id := pki.ID{Cluster: g.Cluster, Role: pki.RoleClient, Name: compatPrefix + host}
	if !g.methods[method] {
		// Unimplemented makes stock peers fall back to other RPCs.
		if g.denials.add(errs.CodeName(codes.Unimplemented)) && g.Logger != nil {
			g.Logger.Warn("RPC denied on compat port", "identity", id.String(), "rpc", method)
		}
		return nil, errs.Errorf(codes.Unimplemented, "%s is not served without a certificate", method).
			WithHint("use the main port with a certificate")
	}
	ctx = context.WithValue(WithCaller(ctx, id), confinedKey{}, g.Confinement)
	if g.ReviewToken == nil {
		return ctx, nil
	}
	ctx, err = g.authenticate(ctx, host, method)
	if err != nil && g.denials.add(errs.Reason(err)) && g.Logger != nil {
		g.Logger.Warn("RPC denied on compat port", "identity", id.String(), "rpc", method, "err", err)
	}
	return ctx, err
}

// authenticate replaces the caller with the Kubernetes user, if the RPC has a token.
func (g *CompatGuard) authenticate(ctx context.Context, host, method string) (context.Context, error) {
	// IsLoopback would also admit 127.0.0.6, from which Istio forwards other pods.
	forwarded := host == "127.0.0.1" || host == "::1"
	// Opening the port to the pod network for Tricorder agents must not expose the Manager too.
	onlyForTricorder := g.Confinement.Modules && !g.Confinement.Agents
	if onlyForTricorder && !forwarded && strings.HasPrefix(method, mgrSvc) {
		return nil, errs.New(codes.Unauthenticated, ReasonNoIdentity,
			"Telepresence clients must connect through a port-forward, and sidecar agents need telepresence.sidecarAgents")
	}
	header := metadata.ValueFromIncomingContext(ctx, "authorization")
	if len(header) == 0 {
		if !forwarded || g.RequireToken {
			ctx = context.WithValue(ctx, noClientKey{}, g.tokenRequired())
		}
		if !MayBeClient(ctx) && slices.Contains(compatClients, path.Base(method)) {
			return nil, g.tokenRequired()
		}
		return ctx, nil
	}
	fields := strings.Fields(header[0])
	if len(header) > 1 || len(fields) != 2 || !strings.EqualFold(fields[0], "bearer") {
		return nil, errs.New(codes.Unauthenticated, ReasonNoIdentity, "the authorization header is not one bearer token")
	}
	user, err := g.ReviewToken(ctx, fields[1])
	if err != nil {
		return nil, err
	}
	id := pki.ID{Cluster: g.Cluster, Role: pki.RoleClient, Name: pki.KubernetesName(user.Username)}
	return WithUser(WithCaller(ctx, id), kube.NewUser(user)), nil
}

// RequireClient returns an error if a caller on the compat port can only be an agent.
func RequireClient(ctx context.Context) error {
	err, _ := ctx.Value(noClientKey{}).(error)
	return err
}

func (g *CompatGuard) tokenRequired() error {
	if g.RequireToken {
		return errs.New(codes.Unauthenticated, ReasonNoIdentity, "a Kubernetes bearer token is required; use a client that sends one, or the trivet CLI")
	}
	return errs.New(codes.Unauthenticated, ReasonNoIdentity, "a client without a Kubernetes bearer token must connect through a port-forward")
}

type noClientKey struct{}

// MayBeClient reports whether a caller on the compat port may use a client's session.
// Sidecars learn the session IDs of their clients, so the ID alone is not enough.
func MayBeClient(ctx context.Context) bool { return ctx.Value(noClientKey{}) == nil }
