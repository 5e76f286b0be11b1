//go:build linux

package demo

import (
	"context"
	"fmt"
	"time"

	operatorv1 "trivet/proto/trivet/operator/v1"
)

// minRequests is the number of intercepted requests required both before and after
// the failover.
const minRequests = 50

// killLeader kills the leader under load and measures the failover.
func (d *demo) killLeader(ctx context.Context) (string, error) {
	leader, err := d.ops.Leader(ctx)
	if err != nil {
		return "", err
	}
	l := startLoad(d.env.URLs)
	if err := waitForRequests(ctx, l, time.Time{}); err != nil {
		l.stop()
		return "", err
	}
	killed := time.Now()
	if err := d.env.Servers[leader].Kill(); err != nil {
		l.stop()
		return "", err
	}
	acked, err := d.ops.FirstWrite(ctx, leader)
	if err != nil {
		l.stop()
		return "", err
	}
	d.report.LeaderFailoverMs = millis(acked.Sub(killed))
	err = waitForRequests(ctx, l, acked)
	late := d.recordRequests(l.stop(), killed, acked)
	if err != nil {
		return "", err
	}
	if late > 0 {
		return "", fmt.Errorf("%d requests sent after the failover did not reach the local process", late)
	}
	return fmt.Sprintf("killed %s; writes resumed after %s",
		d.env.Servers[leader].Name, formatMillis(d.report.LeaderFailoverMs)), nil
}

// waitForRequests waits until the local process has served minRequests requests
// that started after the given time.
func waitForRequests(ctx context.Context, l *load, after time.Time) error {
	tick := time.NewTicker(10 * time.Millisecond)
	defer tick.Stop()
	for l.count(backendLocal, after) < minRequests {
		select {
		case <-tick.C:
		case <-ctx.Done():
			return fmt.Errorf("only %d of %d requests reached the local process: %w", l.count(backendLocal, after), minRequests, ctx.Err())
		}
	}
	return nil
}

// recordRequests adds requests to the report. It returns the number that started
// after the failover and did not reach the local process.
func (d *demo) recordRequests(all []request, killed, acked time.Time) (late int) {
	for _, r := range all {
		d.report.RequestsTotal++
		if r.err == nil && r.backend == backendLocal {
			continue
		}
		if r.start.Before(killed) && r.end.After(killed) {
			d.report.RequestsInFlightLost++
			continue
		}
		d.report.RequestsFailed++
		if r.start.After(acked) {
			late++
		}
	}
	return late
}

// checkIntercept verifies that the surviving servers have the same state, with an active
// intercept.
func (d *demo) checkIntercept(ctx context.Context) (string, error) {
	id, n := "", 0
	for i, p := range d.env.Servers {
		if !p.Running() {
			continue
		}
		list, err := d.ops.Clients[i].ListIntercepts(ctx, &operatorv1.ListInterceptsRequest{})
		if err != nil {
			return "", err
		}
		if len(list.GetIntercepts()) != 1 || list.GetIntercepts()[0].GetDisposition() != "ACTIVE" {
			return "", fmt.Errorf("%s has intercepts %v, want one ACTIVE", p.Name, list.GetIntercepts())
		}
		got := list.GetIntercepts()[0].GetId()
		if id != "" && got != id {
			return "", fmt.Errorf("%s has intercept %s, but another server has %s", p.Name, got, id)
		}
		id = got
		n++
	}
	if _, err := d.ops.SameState(ctx); err != nil {
		return "", err
	}
	if _, err := d.checkBackend(ctx, backendLocal); err != nil {
		return "", err
	}
	return fmt.Sprintf("active on the %d surviving servers, and receiving every request", n), nil
}
