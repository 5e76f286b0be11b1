package roles

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/kube/kubeapi"
)

// Chain returns the certificates of the caller, leaf first, or nil if it has none.
func Chain(ctx context.Context) []*x509.Certificate {
	state, _ := tlsState(ctx)
	return state.PeerCertificates
}

// isOpenToRevoked reports whether a denied or revoked caller may use method. A node that
// is locked out must still learn which peers to refuse, and a server that it is out.
func isOpenToRevoked(method string) bool {
	return method == healthService+"Check" || method == opSvc+"GetRevocations" || method == "/trivet.peer.v1.Peer/Hello"
}

type revokedKey struct{}

// IsRevoked reports whether the caller is denied or has a revoked certificate. Only a few
// unary RPCs admit such callers.
func IsRevoked(ctx context.Context) bool { return ctx.Value(revokedKey{}) != nil }

// markRevoked prepares the context of a handler for [IsRevoked].
func (g *Guard) markRevoked(ctx context.Context, id pki.ID, method string) context.Context {
	if isOpenToRevoked(method) && g.checkCaller(id, Chain(ctx)) != nil {
		return context.WithValue(ctx, revokedKey{}, true)
	}
	return ctx
}

// checkRevocation returns an error if the caller is denied or its certificate is revoked.
func (g *Guard) checkRevocation(id pki.ID, chain []*x509.Certificate, method string) error {
	if isOpenToRevoked(method) {
		return nil
	}
	return g.checkCaller(id, chain)
}

func (g *Guard) checkCaller(id pki.ID, chain []*x509.Certificate) error {
	if err := g.checkDenyList(id); err != nil || g.Revoked == nil {
		return err
	}
	err := g.Revoked(g.latestChain(chain))
	if err != nil && id.Role == pki.RoleServer {
		// The server reconnects with its current certificate, and its own callers must retry.
		return errs.New(codes.Unavailable, pki.ReasonRevoked, "%s", errs.From(err).Message)
	}
	return err
}

// Connections tracks renewed certificates. See portmux.Mux.
type Connections interface {
	LatestChain(handshake []*x509.Certificate) []*x509.Certificate
	ReplaceChain(handshake, next []*x509.Certificate)
}

func (g *Guard) latestChain(handshake []*x509.Certificate) []*x509.Certificate {
	if g.Connections == nil {
		return handshake
	}
	return g.Connections.LatestChain(handshake)
}

// Certificate returns the leaf with which the caller connected, or nil.
func Certificate(ctx context.Context) *x509.Certificate {
	state, err := tlsState(ctx)
	if err != nil || len(state.PeerCertificates) == 0 {
		return nil
	}
	return state.PeerCertificates[0]
}

// Reauthenticate replaces the certificate of the caller's connection. The arguments come
// from [pki.Credentials.ProvePossession]. It requires Source, Connections and Revoked.
func (g *Guard) Reauthenticate(ctx context.Context, chain, signature []byte) error {
	if len(chain) == 0 {
		return errs.Errorf(codes.InvalidArgument, "chain is required")
	}
	state, err := tlsState(ctx)
	if err != nil {
		return err
	}
	next, err := g.Source.VerifyPossession(state, chain, signature)
	if err != nil {
		return err
	}
	if err := g.Revoked(next); err != nil {
		return err
	}
	// Open streams are authorized with the login that opened them.
	if !kubeapi.SameGroups(User(ctx), kubeapi.User(pki.Attributes(next[0]))) {
		return errs.New(codes.FailedPrecondition, pki.ReasonRefused, "the new login has other groups").WithHint("open a new connection")
	}
	g.Connections.ReplaceChain(state.PeerCertificates, next)
	return nil
}

// Expires reports whether a connection ends with its certificate. Enrollment accepts expired
// certificates and has its own time limit. Servers sign their own certificates, so only revocation stops them.
func Expires(state tls.ConnectionState) bool {
	id, _ := pki.PeerID(state)
	return state.NegotiatedProtocol != pki.ALPNEnroll && id.Role != pki.RoleServer
}

// checkExpiry rejects a certificate that expired after the handshake. The error is
// retryable, because the caller may have a renewed one for its next connection.
func (g *Guard) checkExpiry(id pki.ID, state tls.ConnectionState) error {
	end := g.latestChain(state.PeerCertificates)[0].NotAfter
	if !time.Now().After(end) || !Expires(state) {
		return nil
	}
	return errs.New(codes.Unavailable, pki.ReasonExpired, "the certificate with which %s connected expired at %s",
		id, end.UTC().Format(time.RFC3339)).
		WithHint("reconnect with a renewed certificate")
}
