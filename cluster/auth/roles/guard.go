package roles

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"log/slog"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"

	"trivet/cluster/audit"
	"trivet/internal/auth/pki"
	"trivet/internal/auth/rpcroles"
	"trivet/internal/errs"
)

// Prefixes of full method names.
const (
	mgrSvc    = "/telepresence.manager.Manager/"
	opSvc     = "/trivet.operator.v1.Operator/"
	enrollSvc = "/trivet.operator.v1.Enrollment/"
)

// Error reasons.
const (
	ReasonNoIdentity = pki.ReasonNoIdentity
	ReasonRole       = rpcroles.ReasonRole
	// ReasonDenied means that the caller is on the deny-list.
	ReasonDenied = "IDENTITY_DENIED"
)

// Rate (per second) and burst of denial logs. Callers can trigger any number of
// denials, so denials beyond this rate are only counted.
const (
	logRate  = 1
	logBurst = 10
)

type callerKey struct{}

// Caller returns the authenticated identity of an RPC. It returns the zero ID
// outside an RPC and for an anonymous Enroll.
func Caller(ctx context.Context) pki.ID {
	id, _ := ctx.Value(callerKey{}).(pki.ID)
	return id
}

// WithCaller returns a context for which Caller returns id.
func WithCaller(ctx context.Context, id pki.ID) context.Context {
	return context.WithValue(ctx, callerKey{}, id)
}

// A Guard authorizes RPCs against [rpcroles.Server]. The zero value is ready to use.
type Guard struct {
	// Denied, if not nil, reports whether an identity is on the deny-list.
	Denied func(uri string) (reason string, denied bool)
	// Revoked, if not nil, returns an error for a revoked certificate chain.
	Revoked func([]*x509.Certificate) error
	// Source and Connections, if not nil, verify and track renewed certificates.
	Source      *pki.Source
	Connections Connections
	// Logger, if not nil, receives a rate-limited log of denials.
	Logger *slog.Logger
	// Audit, if not nil, receives the calls that the caller's role does not allow.
	Audit *audit.Log

	denials denialCounter
	streams streamSet
}

// Denials returns the number of denied RPCs by reason.
func (g *Guard) Denials() map[string]uint64 { return g.denials.snapshot() }

// Refuse returns the status with which Unary or Stream would deny a call regardless of its request, and
// counts the denial. It does not block. It leaves an unknown method to gRPC.
func (g *Guard) Refuse(ctx context.Context, method string) error {
	if _, known := rpcroles.Server[method]; !known {
		return nil
	}
	_, err := g.authorize(ctx, method)
	return errs.Status(err)
}

// Unary is a grpc.UnaryServerInterceptor.
func (g *Guard) Unary(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	id, err := g.authorize(ctx, info.FullMethod)
	if err != nil {
		return nil, errs.Status(err)
	}
	if err := checkService(id, req); err != nil {
		return nil, errs.Status(g.recordDenial(id, info.FullMethod, err))
	}
	resp, err := next(WithCaller(g.markRevoked(ctx, id, info.FullMethod), id), req)
	// A call that overlaps a revocation must not return a new certificate or token.
	if err := g.checkRevocation(id, Chain(ctx), info.FullMethod); err != nil {
		return nil, errs.Status(g.recordDenial(id, info.FullMethod, err))
	}
	return resp, errs.Status(err)
}

// Stream is a grpc.StreamServerInterceptor.
func (g *Guard) Stream(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	id, err := g.authorize(ss.Context(), info.FullMethod)
	if err != nil {
		return errs.Status(err)
	}
	ctx, cancel := context.WithCancelCause(WithCaller(ss.Context(), id))
	defer cancel(nil)
	defer g.streams.add(id.String(), cancel)()
	// Check again: CloseStreams may have run just before the stream was registered.
	if err := g.checkDenyList(id); err != nil {
		return errs.Status(g.recordDenial(id, info.FullMethod, err))
	}
	chain := Chain(ctx)
	check := func() error { return g.checkRevocation(id, chain, info.FullMethod) }
	if info.FullMethod == healthService+"Watch" {
		// Heartbeats stand for health checks, from which a node learns that it must reconnect.
		state, _ := tlsState(ctx) // authorize has read it
		check = func() error { return cmp.Or(g.checkCaller(id, chain), g.checkExpiry(id, state)) }
	}
	err = next(srv, &guardedStream{callerStream{ss, ctx}, check})
	var cause *errs.Error
	if errors.As(context.Cause(ctx), &cause) && cause.Reason == ReasonDenied {
		err = cause
	}
	return errs.Status(err)
}

// CloseStreams cancels the streams of a denied identity and returns their number. A
// handler blocked in Recv or Send returns only when its connection closes.
func (g *Guard) CloseStreams(uri, reason string) int {
	return g.streams.cancelAll(uri, DeniedError(uri, reason))
}

type callerStream struct {
	grpc.ServerStream
	ctx context.Context
}

func (s *callerStream) Context() context.Context { return s.ctx }

// A guardedStream sends nothing after a revocation, although its connection is still open.
type guardedStream struct {
	callerStream
	check func() error
}

func (s *guardedStream) SendMsg(m any) error {
	if err := s.check(); err != nil {
		return err
	}
	return s.ServerStream.SendMsg(m)
}

func (g *Guard) authorize(ctx context.Context, method string) (pki.ID, error) {
	state, err := tlsState(ctx)
	if err != nil {
		return pki.ID{}, g.recordDenial(pki.ID{}, method, err)
	}
	id, err := pki.PeerID(state)
	switch {
	case err != nil && state.NegotiatedProtocol == pki.ALPNEnroll && len(state.PeerCertificates) == 0:
		// A caller that has no certificate yet may only ask for one.
		id = pki.ID{}
		err = nil
		if method != enrollSvc+"Enroll" {
			err = errUnauthenticated()
		}
	case err != nil:
		err = errs.New(codes.Unauthenticated, ReasonNoIdentity, "read caller identity: %w", err)
	case state.NegotiatedProtocol == pki.ALPNEnroll && method != enrollSvc+"Enroll" && method != enrollSvc+"Renew":
		// The certificate of such a connection may have expired.
		err = errs.New(codes.PermissionDenied, ReasonRole, "%s is not available on an enrollment connection", method)
	default:
		err = cmp.Or(g.checkRole(id, method), g.checkRevocation(id, state.PeerCertificates, method), g.checkExpiry(id, state))
	}
	if err != nil {
		return pki.ID{}, g.recordDenial(id, method, err)
	}
	return id, nil
}

// recordDenial counts and logs err, then returns it.
func (g *Guard) recordDenial(id pki.ID, method string, err error) error {
	if g.denials.add(errs.Reason(err)) && g.Logger != nil {
		caller := ""
		if id != (pki.ID{}) {
			caller = id.String()
		}
		g.Logger.Warn("RPC denied", "identity", caller, "rpc", method, "reason", errs.Reason(err))
	}
	if errs.Reason(err) == ReasonRole {
		g.Audit.Write(audit.Event{Identity: id.String(), Action: "access.role", Subject: method, Outcome: audit.Denied, Reason: ReasonRole})
	}
	return err
}

func tlsState(ctx context.Context) (tls.ConnectionState, error) {
	p, ok := peer.FromContext(ctx)
	if !ok {
		return tls.ConnectionState{}, errUnauthenticated()
	}
	info, ok := p.AuthInfo.(credentials.TLSInfo)
	if !ok {
		return tls.ConnectionState{}, errUnauthenticated()
	}
	return info.State, nil
}

func errUnauthenticated() error {
	return errs.New(codes.Unauthenticated, ReasonNoIdentity, "no client certificate").
		WithHint("use a context created by `trivet admin ca init` or `trivet login`")
}

func (g *Guard) checkRole(id pki.ID, method string) error {
	rule, ok := rpcroles.Server[method]
	if !ok {
		return errs.New(codes.PermissionDenied, ReasonRole, "no role may call %s", method)
	}
	if !rule.Allows(id.Role) {
		return rpcroles.Denial(id, method, rule.Roles)
	}
	return nil
}

func (g *Guard) checkDenyList(id pki.ID) error {
	if g.Denied == nil || id == (pki.ID{}) {
		return nil
	}
	if reason, denied := g.Denied(id.String()); denied {
		return DeniedError(id.String(), reason)
	}
	return nil
}

// DeniedError returns the error for an identity on the deny-list.
func DeniedError(uri, reason string) *errs.Error {
	return errs.New(codes.PermissionDenied, ReasonDenied, "%s is on the deny-list: %s", uri, cmp.Or(reason, "no reason given")).
		WithHint("an operator can lift the denial with `trivet admin identity allow %s`; you then need a new token or Kubernetes login",
			errs.ShellQuote(uri))
}

func newLogLimiter() *rate.Limiter { return rate.NewLimiter(rate.Every(time.Second/logRate), logBurst) }
