//go:build linux

package report

import (
	"context"
	"slices"
	"strings"
	"time"

	"trivet/internal/auth/pki"
	"trivet/internal/health"
	"trivet/internal/rpc/serverpool"
	"trivet/internal/timing/tick"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/proto/trivet/node/v1/nodesvc"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

const (
	checkInterval = time.Second
	// repeatInterval is how often an unchanged report is sent. Servers allow 15s of silence.
	repeatInterval = 5 * time.Second
)

// A Check returns the current problems of one component.
type Check func() []health.Check

// Run reports the results of checks for the named process until ctx is done.
func Run(ctx context.Context, process string, pool *serverpool.Pool, certs *pki.Source, checks ...Check) {
	run(ctx, process, pool, certs, func() *nodev1.TrafficSample { return nil }, checks)
}

// RunTraffic is like [Run] for the traffic process. It calls sample once for each report.
func RunTraffic(ctx context.Context, pool *serverpool.Pool, certs *pki.Source, sample func() *nodev1.TrafficSample, checks ...Check) {
	run(ctx, "traffic", pool, certs, sample, checks)
}

func run(
	ctx context.Context, process string, pool *serverpool.Pool, certs *pki.Source, sample func() *nodev1.TrafficSample, checks []Check,
) {
	var (
		sent   []*operatorv1.Finding
		sentAt time.Time
		sentTo *serverpool.Conn
	)
	for {
		problems := runChecks(process, checks)
		// A failure is retried in the next round. The process's streams log outages.
		conn, err := pool.Current(ctx)
		if err == nil && (conn != sentTo || time.Since(sentAt) >= repeatInterval || !slices.EqualFunc(problems, sent, isSameProblem)) {
			req := &nodev1.ReportHealthRequest{
				Process:           process,
				Problems:          problems,
				CertificateExpiry: certs.Credentials().NotAfter.Unix(),
				Traffic:           sample(),
			}
			req.Time = time.Now().UnixNano()
			if send(ctx, pool, req) == nil {
				sent, sentAt, sentTo = problems, time.Now(), conn
			}
		}
		if tick.Wait(ctx, checkInterval) != nil {
			return
		}
	}
}

func send(ctx context.Context, pool *serverpool.Pool, req *nodev1.ReportHealthRequest) error {
	ctx, cancel := context.WithTimeout(ctx, repeatInterval)
	defer cancel()
	_, err := nodesvc.NewNodeControlClient(pool).ReportHealth(ctx, req)
	return err
}

// runChecks returns all problems, the critical ones first.
func runChecks(process string, checks []Check) (problems []*operatorv1.Finding) {
	var all []health.Check
	for _, check := range checks {
		all = append(all, check()...)
	}
	for _, p := range append(all, checkStalls(process)...) {
		problems = append(problems, &operatorv1.Finding{Check: p.Name, Level: p.Level, Message: strings.ToValidUTF8(p.Message, "\uFFFD")})
	}
	// "critical" sorts before "warning".
	slices.SortStableFunc(problems, func(a, b *operatorv1.Finding) int { return strings.Compare(a.GetLevel(), b.GetLevel()) })
	return problems
}

// isSameProblem ignores the messages, whose numbers change constantly.
func isSameProblem(a, b *operatorv1.Finding) bool {
	return a.GetCheck() == b.GetCheck() && a.GetLevel() == b.GetLevel()
}
