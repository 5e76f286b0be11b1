package enroll

import (
	"context"
	"errors"
	"math"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/auth/pki"
	"trivet/internal/auth/seal"
	"trivet/internal/errs"
	"trivet/internal/rpc/dialer"
	"trivet/internal/rpc/serverpool"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

// ReasonNoServer means no server was reachable.
const ReasonNoServer = serverpool.ReasonNoServer

const (
	// attemptTimeout bounds one RPC. A server may wait up to 5s for a leader.
	attemptTimeout = 8 * time.Second
	// rateLimitedDelay is the wait after a server reports that it is overloaded.
	rateLimitedDelay = time.Second
)

// Request holds the parameters of Join.
type Request struct {
	// Token is the enrollment token.
	Token string
	// Role and Name are the requested identity. Each may be empty if the token allows
	// only one value.
	Role pki.Role
	Name string
	// Servers lists at least one host:port address.
	Servers []string
	// Learned, if not nil, holds further addresses.
	Learned *serverpool.AddressBook
	// Dialer connects to the servers. The default is [dialer.Server].
	Dialer dialer.Dialer
	// Now defaults to time.Now.
	Now func() time.Time
}

// Result is the outcome of Join.
type Result struct {
	Credentials *pki.Credentials
	// Servers are the main addresses of all servers.
	Servers []string
	// Keyring is set only for servers. Join saves it with the credentials.
	Keyring *seal.Keyring
}

// Join exchanges a token for credentials and saves them in dir. It retries
// transient errors until ctx is done.
func Join(ctx context.Context, dir string, r Request) (*Result, error) {
	token, err := ParseToken(r.Token)
	if err != nil {
		return nil, err
	}
	return join(ctx, dir, token.RootHash, r)
}

// join enrolls with a server whose root has the given hash.
func join(ctx context.Context, dir string, rootHash []byte, r Request) (_ *Result, err error) {
	if r.Now == nil {
		r.Now = time.Now
	}
	conf := pki.EnrollConfig(rootHash, r.Now)
	creds := serverpool.Credentials{TLS: conf, Explain: explainJoin}
	out := new(Result)
	out.Credentials, err = pki.Obtain(ctx, dir, func(ctx context.Context, csr []byte) (pki.Signed, error) {
		enroll := func(ctx context.Context, c operatorsvc.EnrollmentClient) (*operatorv1.EnrollResponse, error) {
			return c.Enroll(ctx, &operatorv1.EnrollRequest{Token: r.Token, Role: string(r.Role), Name: r.Name, Csr: csr})
		}
		resp, err := callServers(ctx, r.Dialer, r.Servers, r.Learned, creds, enroll)
		if err != nil {
			return pki.Signed{}, err
		}
		out.Servers = resp.GetServers()
		if raw := resp.GetKeyring(); len(raw) > 0 {
			// Save the keyring first: the certificate marks the directory as complete.
			out.Keyring, err = seal.Decode(raw)
			if err == nil {
				err = out.Keyring.Save(dir)
			}
		}
		return pki.Signed{Chain: resp.GetChain(), Roots: resp.GetRoots()}, err
	})
	if err != nil {
		return nil, err
	}
	return out, nil
}

// explainJoin unwraps a verification error so that it fails pending RPCs.
func explainJoin(err error) error {
	if typed, ok := errors.AsType[*errs.Error](err); ok {
		return typed
	}
	return err
}

// RemoteSigner returns a SignFunc that calls the Renew RPC, authenticating with
// src. learned may be nil.
func RemoteSigner(src *pki.Source, d dialer.Dialer, servers []string, learned *serverpool.AddressBook) pki.SignFunc {
	conf := pki.ClientConfig(src, pki.Policy{ALPN: []string{pki.ALPNEnroll}, Roles: []pki.Role{pki.RoleServer}})
	creds := serverpool.Credentials{TLS: conf, Explain: func(err error) error {
		if errs.Reason(err) == pki.ReasonExpired {
			// The server's certificate has expired. If it was away too, it is about to renew it.
			return errs.New(codes.Unavailable, ReasonNoServer, "%v", err)
		}
		return pki.ExplainHandshake(err, src)
	}}
	return func(ctx context.Context, csr []byte) (pki.Signed, error) {
		renew := func(ctx context.Context, c operatorsvc.EnrollmentClient) (*operatorv1.EnrollResponse, error) {
			return c.Renew(ctx, &operatorv1.RenewRequest{Csr: csr})
		}
		resp, err := callServers(ctx, d, servers, learned, creds, renew)
		return pki.Signed{Chain: resp.GetChain(), Roots: resp.GetRoots()}, err
	}
}

// callServers makes an enrollment RPC with failover. It retries until ctx is done,
// a server gives a definitive response, or every server rejects the handshake.
func callServers(ctx context.Context, d dialer.Dialer, servers []string, learned *serverpool.AddressBook, creds serverpool.Credentials,
	call func(context.Context, operatorsvc.EnrollmentClient) (*operatorv1.EnrollResponse, error),
) (*operatorv1.EnrollResponse, error) {
	// Enrollment has its own ALPN protocol, so it cannot share the caller's pool.
	pool, err := serverpool.New(serverpool.Config{
		Servers:       servers,
		Learned:       learned,
		Dialer:        d,
		Credentials:   creds,
		OutageTimeout: math.MaxInt64,
	})
	if err != nil {
		return nil, err
	}
	defer pool.Close()
	var resp *operatorv1.EnrollResponse
	err = pool.Do(ctx, func(ctx context.Context, conn *serverpool.Conn) (err error) {
		ctx, cancel := context.WithTimeout(ctx, attemptTimeout)
		defer cancel()
		resp, err = call(ctx, operatorsvc.NewEnrollmentClient(conn))
		if !isRetryable(err) {
			return err
		}
		unavailable := errs.New(codes.Unavailable, ReasonNoServer, "%s: %w", conn.Address, err)
		if errs.Code(err) == codes.ResourceExhausted {
			return unavailable.WithRetry(rateLimitedDelay)
		}
		return unavailable
	})
	if ctx.Err() != nil && isRetryable(err) {
		return nil, errs.New(codes.Unavailable, ReasonNoServer, "request certificate: %w", err).
			WithHint("check that the servers are running and that the addresses are correct, then rerun the command to resume")
	}
	return resp, err
}

// isHandshakeRejection reports whether either side rejected the TLS handshake.
func isHandshakeRejection(err error) bool {
	switch errs.Reason(err) {
	case pki.ReasonExpired, pki.ReasonNotYetValid, pki.ReasonForeignCA, pki.ReasonWrongCluster, pki.ReasonWrongRole,
		pki.ReasonNoIdentity, pki.ReasonWrongUsage, pki.ReasonRefused, pki.ReasonProtocol:
		return true
	}
	return false
}

// isRetryable reports whether another attempt may have a different result.
func isRetryable(err error) bool {
	switch errs.Code(err) {
	case codes.Unavailable, codes.DeadlineExceeded, codes.Canceled, codes.ResourceExhausted, codes.Aborted, codes.Unknown:
		return true
	}
	return false
}
