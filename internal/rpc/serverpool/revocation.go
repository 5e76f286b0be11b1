package serverpool

import (
	"cmp"
	"context"
	"strings"
	"time"

	"google.golang.org/grpc/metadata"

	"trivet/internal/auth/ticket"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

// Response headers of health checks. A server without a leader omits them.
const (
	// RevocationsKey holds the fingerprint of the revocation list.
	RevocationsKey = "trivet-revocations"
	// LeaseKey holds the access lease as a Go duration.
	LeaseKey = "trivet-access-lease"
)

// AccessLease returns how long a node may serve users without confirming their access.
func (p *Pool) AccessLease() time.Duration {
	return cmp.Or(time.Duration(p.accessLease.Load()), ticket.DefaultAccessLease)
}

// syncAccess applies the headers of a health check. It returns an error if the server's
// certificate is revoked, or its cluster is not the pool's.
func (c *Conn) syncAccess(ctx context.Context, header metadata.MD) error {
	src := c.pool.cfg.Credentials.Source
	if src == nil {
		return nil
	}
	// A revoked server must not replace the list that revokes it.
	if err := src.Revocations().Check(c.chain); err != nil {
		return err
	}
	if err := c.checkCluster(header); err != nil {
		return err
	}
	if lease, err := time.ParseDuration(strings.Join(header.Get(LeaseKey), "")); err == nil {
		c.pool.accessLease.Store(int64(lease))
	}
	if v := header.Get(RevocationsKey); len(v) == 0 || v[0] == src.RevocationVersion() {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, c.pool.cfg.PingTimeout+4*c.rtt)
	defer cancel()
	resp, err := operatorsvc.NewOperatorClient(c.cc).GetRevocations(ctx, new(operatorv1.GetRevocationsRequest))
	if err == nil && src.Revocations().Check(c.chain) == nil {
		err = src.SetRevocations(resp.GetList())
	}
	if err != nil {
		c.pool.cfg.Logger.Warn("failed to fetch or store the revocation list", "server", c.Server, "err", err)
	}
	return src.Revocations().Check(c.chain)
}
