package kubeaccess

import (
	"context"
	"log/slog"
	"sync/atomic"
	"time"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/kube"
	"trivet/internal/kube/kubelogin"
	"trivet/internal/timing/retry"
)

// refreshInterval is the minimum time between logins, and the interval at which the
// certificate is checked. One long timer would stop while the machine is suspended.
const refreshInterval = 5 * time.Second

// A Login holds the certificate of a Kubernetes user. It is safe for concurrent use.
type Login struct {
	// User is the name by which the API server knows the user.
	User string
	// Source supplies the latest certificate. Its identity never changes.
	Source *pki.Source

	cluster      *Cluster
	namespace    string // of the Request
	installation atomic.Pointer[Installation]
	rejected     atomic.Bool

	lock        chan struct{}
	attemptedAt time.Time // guarded by lock
	lastErr     error     // guarded by lock
}

// Login obtains a certificate for req.
func (c *Cluster) Login(ctx context.Context, req kubelogin.Request) (*Login, error) {
	return c.login(ctx, req, func(*Installation) {})
}

func (c *Cluster) login(ctx context.Context, req kubelogin.Request, prepare func(*Installation)) (*Login, error) {
	g, err := c.obtain(ctx, req, new(pki.Revocations), prepare)
	if err != nil {
		return nil, err
	}
	l := &Login{User: g.user, Source: pki.NewSource(g.credentials), cluster: c, namespace: req.Namespace, lock: make(chan struct{}, 1)}
	l.installation.Store(g.installation)
	return l, nil
}

// Installation returns the installation as of the latest login.
func (l *Login) Installation() *Installation { return l.installation.Load() }

// Account returns the result of the latest login.
func (l *Login) Account() kubelogin.Account {
	in := l.Installation()
	return kubelogin.Account{User: l.User, Source: l.Source, ManagerNamespace: in.Namespace, Servers: in.Servers}
}

// ReportRejection records that a handshake with a server failed on a certificate, as it
// does after trivet was installed again. The next dial then logs in first.
func (l *Login) ReportRejection() { l.rejected.Store(true) }

// ReplaceRevoked logs in again if the certificate is revoked, as a cached one is after its
// user was denied and allowed again. It reports whether it obtained a new one.
func (l *Login) ReplaceRevoked(ctx context.Context) bool {
	return l.Source.IsRevoked() && l.refresh(ctx) == nil
}

// KeepFresh logs in again whenever half of the certificate's lifetime has passed, or it is revoked. It
// returns when ctx is done.
func (l *Login) KeepFresh(ctx context.Context, log *slog.Logger) {
	backoff := retry.Backoff{Min: refreshInterval, Max: time.Minute}
	for delay := refreshInterval; retry.Sleep(ctx, delay) == nil; {
		if isFresh(l.Source.Credentials()) && !l.Source.IsRevoked() {
			backoff.Reset()
		} else if err := l.refresh(ctx); err != nil && ctx.Err() == nil {
			log.Warn("failed to log in again; retrying", "err", err, "hint", errs.From(err).Hint)
		}
		delay = backoff.Next()
	}
}

// ensureUsable logs in again if the servers would reject the certificate.
func (l *Login) ensureUsable(ctx context.Context) error {
	if l.Source.Credentials().ValidAt(time.Now()) != nil {
		return l.refresh(ctx)
	}
	if l.rejected.Load() {
		_ = l.refresh(ctx) // other servers may still accept the certificate
	}
	return nil
}

func (l *Login) refresh(ctx context.Context) error {
	select {
	case l.lock <- struct{}{}:
		defer func() { <-l.lock }()
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	if time.Since(l.attemptedAt) < refreshInterval {
		return l.lastErr
	}
	req := kubelogin.Request{Roles: []pki.Role{l.Source.Credentials().ID.Role}, Namespace: l.namespace}
	g, err := l.cluster.obtain(ctx, req, l.Source.Revocations(), func(*Installation) {})
	if err == nil {
		err = l.Source.Set(g.credentials)
	}
	switch {
	case err == nil:
		l.installation.Store(g.installation)
		l.rejected.Store(false)
	case ctx.Err() != nil:
		return err
	case errs.Reason(err) == kube.ReasonUnauthorized:
		l.cluster.reload()
	}
	l.attemptedAt, l.lastErr = time.Now(), err
	return err
}
