package doctor

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/health"
	"trivet/internal/output/render"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// A Finding is the result of one check; see [operatorv1.Finding]. The CLI's own checks
// have the kind "context" or "local".
type Finding struct {
	Kind    string `json:"kind"`
	Target  string `json:"target"`
	Check   string `json:"check"`
	Level   string `json:"level"`
	Message string `json:"message"`
	Hint    string `json:"hint,omitempty"`
}

// IsProblem reports whether f is a warning or worse.
func (f Finding) IsProblem() bool {
	return f.Level != "ok" && f.Level != "skipped" && f.Level != "note"
}

// String returns a one-line summary.
func (f Finding) String() string {
	return fmt.Sprintf("%s: %s (%s): %s", f.Level, f.Target, f.Check, f.Message)
}

// CheckFindings returns an error with exit code 1 if a finding is worse than a warning.
func CheckFindings(findings []Finding) error {
	for _, f := range findings {
		if f.IsProblem() && f.Level != "warning" {
			return errs.Errorf(codes.Unknown, "the %s check of %s failed", f.Check, f.Target).
				WithHint("%s", cmp.Or(f.Hint, "see the findings above"))
		}
	}
	return nil
}

func sortFindings(findings []Finding) {
	order := []string{"critical", "unknown", "warning", "note", "skipped", "ok"}
	slices.SortStableFunc(findings, func(x, y Finding) int { return slices.Index(order, x.Level) - slices.Index(order, y.Level) })
}

// Diagnose checks c and has one of its servers check the cluster. It returns the
// findings, most severe first.
func Diagnose(ctx context.Context, c client.Context, servers *cli.Servers) []Finding {
	findings := []Finding{checkCredentials(c)} // after dialing, which renews them
	best := servers.Best()
	for _, s := range servers.List {
		if s.Err == nil {
			continue
		}
		f := describeError(s.Address, "address", s.Err)
		switch {
		case best.Err == nil:
			f.Level = "warning" // the membership decides whether a server is missing
		case errs.Reason(s.Err) == "NO_LEADER":
			// This explains the other addresses, so it comes first.
			f.Kind, f.Target, f.Check = "cluster", "cluster", "leader"
			findings = slices.Insert(findings, 0, f)
			continue
		}
		findings = append(findings, f)
	}
	// The server itself waits for hung peers.
	ctx, cancel := context.WithTimeout(ctx, 2*servers.ProbeTimeout())
	defer cancel()
	findings = append(findings, fetchFindings(ctx, best)...)
	findings = reportSplit(findings, servers.List)
	if err := servers.CheckCluster(ctx); err != nil {
		findings = slices.Insert(findings, 0, describeError(c.Name, health.Split, err))
	}
	if k := c.Kubernetes; k != nil {
		pointToPods(findings, k.ManagerNamespace)
	}
	sortFindings(findings)
	return findings
}

// reportSplit adds a finding if the servers are separate clusters, which need not know of each other.
func reportSplit(findings []Finding, servers []cli.Server) []Finding {
	var clusters health.Clusters
	for _, s := range servers {
		clusters.Add(s.Status.GetOrigin(), s.Name, s.Address)
	}
	if !clusters.AreSeparate() {
		return findings
	}
	// The advice to add servers would be about the other clusters' servers.
	findings = slices.DeleteFunc(findings, func(f Finding) bool { return f.Check == health.Split || f.Check == "tolerance" })
	// It comes first, because the other findings are about only one of the clusters.
	return slices.Insert(findings, 0, Finding{
		Kind: "cluster", Target: "cluster", Check: health.Split, Level: "critical", Message: clusters.String(), Hint: health.RepairSplit,
	})
}

// pointToPods replaces the hints for servers that are down. Kubernetes restarts them, so the
// cause is in their pods.
func pointToPods(findings []Finding, namespace string) {
	for i, f := range findings {
		silent := f.Check == "reachable" && f.Level == "critical"
		unreachable := f.Check == "address" && f.Kind == "context"
		if silent || unreachable {
			findings[i].Hint = fmt.Sprintf("check the server with `kubectl -n %s get pods`", namespace)
		}
	}
}

func fetchFindings(ctx context.Context, s cli.Server) (findings []Finding) {
	failed := Finding{
		Kind: "cluster", Target: "cluster", Check: "diagnosis", Level: "unknown",
		Message: "not checked: no server responded",
		Hint:    "fix the other findings",
	}
	if s.Err != nil {
		return []Finding{failed}
	}
	resp, err := s.API.Diagnose(ctx, new(operatorv1.DiagnoseRequest))
	if err != nil {
		failed.Message = fmt.Sprintf("not checked: %s: %s", s.Name, render.Cause(err))
		failed.Hint = cmp.Or(errs.From(err).Hint, "try again, or choose another server with --server")
		return []Finding{failed}
	}
	for _, f := range resp.GetFindings() {
		findings = append(findings, Finding{
			Kind: f.GetKind(), Target: f.GetTarget(), Check: f.GetCheck(), Level: f.GetLevel(),
			Message: f.GetMessage(),
			Hint:    f.GetHint(),
		})
	}
	if resp.GetTime() != 0 {
		findings = append(findings, checkClock(s.Name, time.Until(time.Unix(0, resp.GetTime())))...)
	}
	return findings
}

// maxSkew exceeds the time for which a response is in transit.
const maxSkew = 30 * time.Second

// checkClock rates how far a server's clock is ahead of this machine's. Only this check
// finds servers that are all wrong by the same amount.
func checkClock(server string, ahead time.Duration) []Finding {
	if ahead.Abs() <= maxSkew {
		return nil
	}
	f := Finding{
		Kind: "context", Target: server, Check: "clock", Level: "warning",
		Message: fmt.Sprintf("the server's clock differs from this machine's by %s", ahead.Round(time.Second)),
		Hint:    "synchronize the clocks of this machine and the servers with NTP",
	}
	if ahead.Abs() > pki.Skew {
		f.Level = "critical" // one side refuses the other's new certificates
	}
	return []Finding{f}
}

func describeError(target, check string, err error) Finding {
	return Finding{
		Kind: "context", Target: target, Check: check, Level: "critical",
		Message: render.Cause(err),
		Hint:    cmp.Or(errs.From(err).Hint, "see `trivet context list -o wide`"),
	}
}

func checkCredentials(c client.Context) Finding {
	if k := c.Kubernetes; k != nil {
		return Finding{
			Kind: "context", Target: c.Name, Check: "login", Level: "ok",
			Message: fmt.Sprintf("Kubernetes user %s with role %s at %s", k.User, k.Role, k.Server),
		}
	}
	src, err := cli.Credentials(c)
	if err != nil {
		return describeError(c.Name, "certificate", err)
	}
	return checkCertificate(c.Name, src.Credentials(), time.Now())
}

func checkCertificate(target string, creds *pki.Credentials, now time.Time) Finding {
	if err := creds.ValidAt(now); err != nil {
		return describeError(target, "certificate", err)
	}
	f := Finding{
		Kind: "context", Target: target, Check: "certificate", Level: "ok",
		Message: fmt.Sprintf("%s, valid until %s", creds.ID, creds.NotAfter.UTC().Format(time.RFC3339)),
	}
	if now.After(creds.RenewAt()) {
		f.Level, f.Hint = "warning", "the certificate is due for renewal; run `trivet login` with a new token"
	}
	return f
}
