//go:build linux

package node

import (
	"context"
	"log/slog"
	"time"

	"trivet/internal/auth/enroll"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/timing/retry"
	"trivet/node/control"
)

// enrollTimeout bounds one attempt to enroll.
const enrollTimeout = 30 * time.Second

// enrollServiceAccount makes sure that a node on Kubernetes has credentials. It retries
// until ctx is done, because the servers may start later.
func (c *Config) enrollServiceAccount(ctx context.Context, logger *slog.Logger) error {
	backoff := retry.Backoff{Min: time.Second, Max: 10 * time.Second}
	for {
		attempt, cancel := context.WithTimeout(ctx, enrollTimeout)
		err := c.ServiceAccount.Enroll(attempt, c.Credentials, enroll.Request{Name: c.Name, Servers: c.Servers})
		cancel()
		if err == nil {
			break
		}
		logger.Warn("failed to enroll; retrying", "err", err, "hint", errs.From(err).Hint)
		if backoff.Wait(ctx) != nil {
			return err
		}
	}
	creds, err := pki.LoadCredentials(c.Credentials)
	if err != nil {
		return err
	}
	// An earlier installation may have had another name.
	return control.DiscardForeignState(c.StateDir, creds.ID.Cluster)
}
