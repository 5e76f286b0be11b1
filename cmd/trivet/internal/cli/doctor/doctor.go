// Package doctor implements the "trivet doctor" command.
package doctor

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/cli/digest"
	"trivet/internal/errs"
	"trivet/internal/pki"
	"trivet/internal/render"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// levels lists the finding levels in order of increasing severity.
var levels = []string{"skipped", "ok", "warning", "critical"}

// A Finding is the result of one check.
type Finding struct {
	Target  string `json:"target"`
	Check   string `json:"check"`
	Level   string `json:"level"`
	Message string `json:"message"`
	Hint    string `json:"hint,omitempty"`
}

// maxSkew is the largest clock skew that certificates and leases tolerate.
const maxSkew = 2 * time.Second

// NewCommand returns the "trivet doctor" command.
func NewCommand(a *cli.App) *cobra.Command { return newCommand(a, func() []Finding { return nil }) }

// WithLocalChecks is like NewCommand and adds findings about this machine.
func WithLocalChecks(check func() []Finding) cli.Factory {
	return func(a *cli.App) *cobra.Command { return newCommand(a, check) }
}

func newCommand(a *cli.App, checkLocal func() []Finding) *cobra.Command {
	var all bool
	cmd := &cobra.Command{
		Use:   "doctor",
		Short: "Diagnose client and cluster problems",
		Long: `Diagnose client and cluster problems.

Checks your certificate, the reachability and health of each server, clock skew,
and whether the servers agree on the leader and the state. Exits with code 1 if
any finding is critical.`,
		Args: cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			ctx, cancel := a.TimeoutOr(cmd.Context(), cli.AllServersTimeout)
			defer cancel()
			c, err := a.Context()
			if err != nil {
				return err
			}
			findings := append(Diagnose(ctx, a, c), checkLocal()...)
			worst := "ok"
			for _, f := range findings {
				if slices.Index(levels, f.Level) > slices.Index(levels, worst) {
					worst = f.Level
				}
			}
			if !all && !a.Printer().Format.Structured() {
				findings = slices.DeleteFunc(findings, func(f Finding) bool { return f.Level == "ok" && worst != "ok" })
			}
			if err := render.List(a.Printer(), findings, 0, "findings", []render.Column[Finding]{
				{Name: "TARGET", Value: func(f Finding) string { return f.Target }},
				{Name: "CHECK", Value: func(f Finding) string { return f.Check }},
				{Name: "LEVEL", Value: func(f Finding) string { return f.Level }},
				{Name: "MESSAGE", Value: func(f Finding) string { return f.Message }},
				{Name: "HINT", Value: func(f Finding) string { return f.Hint }},
			}); err != nil {
				return err
			}
			if worst == "critical" {
				return errs.New(codes.Unknown, "UNHEALTHY", "critical problems found").WithHint("see the findings above")
			}
			return nil
		},
	}
	cmd.Flags().BoolVar(&all, "all", false, "Show passing checks even when there are problems")
	return cmd
}

// Diagnose runs all checks and returns the findings, most severe first.
func Diagnose(ctx context.Context, a *cli.App, c client.Context) []Finding {
	c, err := c.Login(ctx)
	if err != nil {
		return []Finding{{"context", "login", "critical", render.Cause(err), errs.From(err).Hint}}
	}
	findings := checkCredentials(a, c)
	var (
		mu              sync.Mutex
		serversByLeader = map[string][]string{}
		offsets         []time.Duration
	)
	add := func(f ...Finding) {
		mu.Lock()
		defer mu.Unlock()
		findings = append(findings, f...)
	}
	servers, err := cli.DialAllServers(ctx, c)
	if err != nil {
		return append(findings, Finding{"context", "servers", "critical", render.Cause(err), errs.From(err).Hint})
	}
	defer servers.Close()
	servers.ForEach(ctx, servers.ProbeTimeout(), func(ctx context.Context, _ int, s cli.Server) {
		unreachable := func(err error) {
			add(Finding{cmp.Or(s.Name, s.Address), "reachable", "critical", render.Cause(err), unreachableHint(c)})
		}
		unready := Finding{s.Name, "ready", "critical", cmp.Or(servers.Problem(s.Name), "not ready"), "see the server's log"}
		switch {
		case errs.Reason(s.Err) == "NOT_READY":
			add(unready)
			return
		case s.Hidden:
			add(Finding{s.Name, "reachable", "warning", "not checked: up according to its peers, but " + render.Cause(s.Err), "pass an address for each server with --server"})
			return
		case s.Err != nil:
			unreachable(s.Err)
			return
		}
		st, sentAt := s.Status, a.Now()
		add(Finding{st.GetServer(), "reachable", "ok", "responding at " + s.Address, ""})
		mu.Lock()
		serversByLeader[st.GetLeader()] = append(serversByLeader[st.GetLeader()], st.GetServer())
		mu.Unlock()
		h, err := s.API.Health(ctx, &operatorv1.HealthRequest{})
		if errs.Code(err) == codes.PermissionDenied {
			add(Finding{st.GetServer(), "health", "skipped", "requires the operator or viewer role", ""})
			if !st.GetReady() {
				add(unready)
			}
			return
		}
		if err != nil {
			unreachable(err)
			return
		}
		for _, x := range h.GetChecks() {
			add(Finding{st.GetServer(), x.GetName(), x.GetLevel(), x.GetMessage(), x.GetHint()})
		}
		// Assume that the server read its clock halfway through the round trip.
		mid := sentAt.Add(a.Now().Sub(sentAt) / 2)
		mu.Lock()
		offsets = append(offsets, h.GetTime().AsTime().Sub(mid))
		mu.Unlock()
	})
	findings = append(findings, checkLeader(serversByLeader)...)
	findings = append(findings, checkClocks(offsets)...)
	findings = append(findings, checkState(ctx, servers))
	slices.SortStableFunc(findings, func(x, y Finding) int { return slices.Index(levels, y.Level) - slices.Index(levels, x.Level) })
	return findings
}

func unreachableHint(c client.Context) string {
	if k := c.Kubernetes; k != nil {
		return fmt.Sprintf("check the server with 'kubectl -n %s get pods'", k.ManagerNamespace)
	}
	return "check that the server is running and that 'trivet context show' has its address"
}

func checkCredentials(a *cli.App, c client.Context) []Finding {
	if k := c.Kubernetes; k != nil {
		return []Finding{{"context", "login", "ok", fmt.Sprintf("Kubernetes user %s with role %s at %s", k.User, k.Role, k.Server), ""}}
	}
	src, err := cli.Credentials(c)
	if err != nil {
		return []Finding{{"context", "certificate", "critical", render.Cause(err), errs.From(err).Hint}}
	}
	return []Finding{certificateFinding(src.Credentials(), a.Now())}
}

func certificateFinding(b *pki.Credentials, now time.Time) Finding {
	f := Finding{"context", "certificate", "ok", fmt.Sprintf("%s, valid until %s", b.ID, b.NotAfter.UTC().Format(time.RFC3339)), ""}
	if err := b.ValidAt(now); err != nil {
		f.Level, f.Message, f.Hint = "critical", render.Cause(err), errs.From(err).Hint
	} else if now.After(b.RenewAt()) {
		f.Level, f.Hint = "warning", "the certificate is due for renewal; run 'trivet login' with a new token"
	}
	return f
}

// checkLeader checks that all servers report the same leader.
func checkLeader(serversByLeader map[string][]string) []Finding {
	f := Finding{"manager", "leader", "ok", "", ""}
	switch {
	case len(serversByLeader) == 0:
		return nil
	case len(serversByLeader) > 1:
		f.Level, f.Message = "warning", fmt.Sprintf("servers disagree on the leader: %v", serversByLeader)
		f.Hint = "if this persists, check connectivity between the servers"
	default:
		for leader, servers := range serversByLeader {
			f.Message = fmt.Sprintf("%s is the leader according to %d servers", leader, len(servers))
			if leader == "" {
				f.Level, f.Message = "critical", "no leader"
				f.Hint = "a majority of the servers must be running and connected"
			}
		}
	}
	return []Finding{f}
}

// checkClocks checks the skew between servers, given their offsets from the local
// clock.
func checkClocks(offsets []time.Duration) []Finding {
	if len(offsets) < 2 {
		return nil
	}
	spread := slices.Max(offsets) - slices.Min(offsets)
	f := Finding{"manager", "clocks", "ok", fmt.Sprintf("server clocks are within %s of each other", spread.Round(time.Millisecond)), ""}
	if spread > maxSkew {
		f.Level, f.Hint = "critical", "synchronize the server clocks"
		f.Message = fmt.Sprintf("server clocks are %s apart", spread.Round(time.Millisecond))
	}
	return []Finding{f}
}

// checkState compares the servers' state digests.
func checkState(ctx context.Context, servers *cli.Servers) Finding {
	f := Finding{Target: "manager", Check: "state", Level: "ok", Message: "all servers have the same state"}
	switch v, err := digest.Collect(ctx, servers); {
	case err != nil:
		f.Level, f.Message = "skipped", render.Cause(err)
	case !v.Comparable:
		f.Level, f.Message = "skipped", "servers are unreachable or at different revisions"
	case !v.Equal:
		f.Level, f.Message = "critical", "state digests differ at the same revision"
		f.Hint = "run 'trivet operator digest' to identify the server"
	}
	return f
}
