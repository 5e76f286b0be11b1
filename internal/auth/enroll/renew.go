package enroll

import (
	"context"
	"log/slog"
	"math/rand/v2"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/rpc/dialer"
	"trivet/internal/rpc/serverpool"
	"trivet/internal/timing/retry"
	"trivet/internal/timing/tick"
)

const (
	// checkInterval caps each sleep, because timers stop while the machine is
	// suspended, and do not follow steps of the clock.
	checkInterval = 2 * time.Second
	// renewTimeout bounds one attempt to renew.
	renewTimeout = 30 * time.Second
	retryMin     = time.Second
	retryMax     = 5 * time.Minute
	// urgentRetryMax replaces retryMax while the certificate is unusable.
	urgentRetryMax = 10 * time.Second
	// Renewal is delayed at random by up to 1/jitterDivisor of the remaining
	// lifetime, so that a fleet started together does not renew together.
	jitterDivisor = 10
)

// AutoRenew renews src's certificate whenever it is due, until ctx is done. It
// never renews one that is not [pki.Renewable].
func AutoRenew(ctx context.Context, src *pki.Source, sign pki.SignFunc, log *slog.Logger) {
	backoff := retry.Backoff{Min: retryMin, Max: retryMax}
	jitter := rand.Float64() / jitterDivisor
	var (
		failedAt time.Time
		delay    time.Duration // from failedAt to the next attempt
	)
	for {
		if src.Credentials().ValidAt(src.Now()) != nil {
			delay = min(delay, urgentRetryMax)
		}
		wait := max(untilDue(src, jitter), failedAt.Add(delay).Sub(src.Now()))
		if wait <= 0 {
			if tryRenew(ctx, src, sign, log) {
				backoff.Reset()
				continue
			}
			failedAt, delay = src.Now(), backoff.Next()
			wait = delay
		}
		if retry.Sleep(ctx, min(wait, tick.Until(checkInterval))) != nil {
			return
		}
		_ = src.SavePending(ctx) // the first failure was logged
	}
}

// untilDue returns the time until renewal, delayed by the fraction jitter of the
// remaining lifetime.
func untilDue(src *pki.Source, jitter float64) time.Duration {
	creds := src.Credentials()
	if !pki.Renewable(creds.Leaf()) {
		return checkInterval
	}
	if src.MustRenew() || src.Now().Before(creds.NotBefore) {
		return 0
	}
	at := creds.RenewAt()
	at = at.Add(time.Duration(jitter * float64(creds.NotAfter.Sub(at))))
	return at.Sub(src.Now())
}

// tryRenew attempts a renewal and reports whether the certificate is no longer due.
func tryRenew(ctx context.Context, src *pki.Source, sign pki.SignFunc, log *slog.Logger) bool {
	rctx, cancel := context.WithTimeout(ctx, renewTimeout)
	defer cancel()
	before := src.Credentials()
	err := src.Renew(rctx, sign)
	if src.Credentials() != before {
		log.Info("certificate renewed", "identity", before.ID.String(), "until", src.Credentials().NotAfter.UTC().Format(time.RFC3339))
		if err != nil {
			log.Warn("failed to save renewed certificate", "err", err, "hint", errs.From(err).Hint)
		}
		// A very short-lived certificate may be due again immediately.
		return untilDue(src, 0) > 0
	}
	if ctx.Err() == nil {
		log.Warn("certificate renewal failed; retrying", "identity", before.ID.String(),
			"until", before.NotAfter.UTC().Format(time.RFC3339), "err", err, "hint", errs.From(err).Hint)
	}
	return false
}

// Refresh renews src's certificate if it is due. It returns an error only if the
// certificate is not valid and could not be renewed.
func Refresh(ctx context.Context, src *pki.Source, d dialer.Dialer, servers []string, learned *serverpool.AddressBook) error {
	creds := src.Credentials()
	now := src.Now()
	invalid := creds.ValidAt(now) != nil
	switch {
	case !pki.Renewable(creds.Leaf()), !creds.IsDue(now) && !src.MustRenew():
		return nil
	case now.Sub(creds.NotAfter) > pki.RefreshWindow:
		return creds.ValidAt(now)
	}
	timeout := refreshTimeout
	if invalid {
		timeout = expiredTimeout
	}
	rctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	err := src.Renew(rctx, RemoteSigner(src, d, servers, learned))
	switch {
	case src.Credentials() != creds, !invalid:
		return nil
	case isHandshakeRejection(err), creds.HasExpiredRoot(now):
		// The expiry is more useful to the user than the rejection.
		return creds.ValidAt(now)
	}
	return err
}

// AwaitRefresh is like [Refresh], but waits for the servers until ctx is done, because they may
// start later than a daemon that was off with them. It passes each failure that it retries to report.
func AwaitRefresh(ctx context.Context, src *pki.Source, servers []string, learned *serverpool.AddressBook, report func(error)) error {
	for {
		err := Refresh(ctx, src, dialer.Server{}, servers, learned)
		if errs.Code(err) != codes.Unavailable {
			return err
		}
		report(err)
		if retry.Sleep(ctx, retryMin) != nil {
			return err
		}
	}
}

// expiredTimeout bounds the renewal of an expired certificate.
const expiredTimeout = 10 * time.Second

// refreshTimeout bounds the renewal of a certificate that is still valid.
// It leaves time to get past one hung server on a slow network.
const refreshTimeout = 6 * time.Second
