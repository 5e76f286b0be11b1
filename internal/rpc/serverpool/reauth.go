package serverpool

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"

	"trivet/internal/auth/pki"
	"trivet/internal/timing/retry"
	"trivet/internal/timing/tick"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

// A handshake is a TLS connection and the certificate by which its server knows the client.
type handshake struct {
	*tls.Conn
	leaf *x509.Certificate // belongs to keepAuthenticated; nil without Credentials.Source
}

// keepAuthenticated presents each renewed certificate on the current connection of cc, so
// that its streams outlive the one that opened it. It returns when ctx is done or cc is closed.
func (p *Pool) keepAuthenticated(ctx context.Context, cc *grpc.ClientConn, current func() *handshake) {
	src := p.cfg.Credentials.Source
	if src == nil {
		return
	}
	backoff := retry.Backoff{Min: p.cfg.PingAfter, Max: max(p.cfg.PingAfter, time.Minute)}
	for tick.Wait(ctx, p.checkInterval()) == nil && cc.GetState() != connectivity.Shutdown {
		h, creds := current(), src.Credentials()
		if h != nil && cc.GetState() == connectivity.Ready && !creds.Leaf().Equal(h.leaf) {
			if err := h.present(ctx, cc, creds); err != nil {
				p.cfg.Logger.Info("failed to present the renewed certificate; retrying", "until", h.leaf.NotAfter, "err", err)
				_ = backoff.Wait(ctx) // the loop checks ctx
				continue
			}
		}
		backoff.Reset()
	}
}

func (h *handshake) present(ctx context.Context, cc *grpc.ClientConn, creds *pki.Credentials) error {
	chain, signature, err := creds.ProvePossession(h.ConnectionState())
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, maxNetworkDelay)
	defer cancel()
	_, err = operatorsvc.NewEnrollmentClient(cc).Reauthenticate(ctx, &operatorv1.ReauthenticateRequest{Chain: chain, Signature: signature})
	if err == nil {
		h.leaf = creds.Leaf()
	}
	return err
}
