// Package status implements "trivet status", "trivet version" and "trivet workload".
package status

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/cli/doctor"
	"trivet/internal/errs"
	"trivet/internal/nodeview"
	"trivet/internal/render"
	"trivet/internal/rpc/listing"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// statusView is the output of the status command.
type statusView struct {
	Context    string             `json:"context"`
	Kubernetes *client.Kubernetes `json:"kubernetes,omitempty"`
	ClusterID  string             `json:"clusterId"`
	Ready      bool               `json:"ready"`
	Leader     string             `json:"leader"`
	Term       uint64             `json:"term"`
	Revision   uint64             `json:"revision"`
	Counts     countsView         `json:"counts"`
	Servers    []serverView       `json:"servers"`
	Nodes      []nodeview.View    `json:"nodes"`
	NodesError string             `json:"nodesError,omitempty"`
	Problems   []doctor.Finding   `json:"problems"`
}

type countsView struct {
	Agents     uint32 `json:"agents"`
	Clients    uint32 `json:"clients"`
	Intercepts uint32 `json:"intercepts"`
	Nodes      uint32 `json:"nodes"`
	Workloads  uint32 `json:"workloads"`
}

// serverView describes one server. Reachable is measured by the client, or taken
// from another server's report if the context does not list this one.
type serverView struct {
	Name      string `json:"name"`
	Address   string `json:"address"`
	Leader    bool   `json:"leader"`
	Voter     bool   `json:"voter"`
	Reachable bool   `json:"reachable"`
	Ready     bool   `json:"ready"`
	Version   string `json:"version,omitempty"`
	Revision  uint64 `json:"revision,omitempty"`
	Error     string `json:"error,omitempty"`
	Problem   string `json:"problem,omitempty"`
}

// NewCommand returns the "trivet status" command.
func NewCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "status",
		Short: "Show the status of the cluster",
		Long: `Show the status of the cluster.

Lists the servers, the nodes and the problems that "trivet doctor" finds. The exit
code is 6 if the cluster has no leader, and otherwise that of "trivet doctor".`,
		Args: cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			ctx, cancel := a.Timeout(cmd.Context())
			defer cancel()
			c, err := a.Login(ctx)
			if err != nil {
				return err
			}
			v, err := collectStatus(ctx, c)
			if err != nil {
				return err
			}
			if err := render.Object(a.Printer(), v, func(w io.Writer) error { return printStatus(a, w, v) }); err != nil {
				return err
			}
			if v.Leader != "" {
				return doctor.CheckFindings(v.Problems)
			}
			return errs.New(codes.Unavailable, "NO_LEADER", "the cluster has no leader").
				WithHint("a majority of the servers must be running; run 'trivet doctor' for details")
		},
	}
}

// collectStatus queries all servers concurrently and merges their responses.
func collectStatus(ctx context.Context, c client.Context) (statusView, error) {
	servers, err := cli.DialListedServers(ctx, c)
	if err != nil {
		return statusView{}, err
	}
	defer servers.Close()
	best := servers.Best()
	if best.Err != nil {
		return statusView{}, allFailed(servers.List)
	}
	st := best.Status
	v := statusView{
		Context: c.Name, Kubernetes: c.Kubernetes, ClusterID: st.GetClusterId(), Ready: st.GetReady(), Leader: st.GetLeader(),
		Term: st.GetTerm(), Revision: st.GetRevision(),
		Counts: countsView{
			Agents: st.GetAgents(), Clients: st.GetClients(), Intercepts: st.GetIntercepts(),
			Nodes: st.GetNodes(), Workloads: st.GetWorkloads(),
		},
		Servers: joinServers(servers.List, st),
		Nodes:   []nodeview.View{},
	}
	v.Problems = slices.DeleteFunc(doctor.Diagnose(ctx, c, servers), func(f doctor.Finding) bool { return !f.IsProblem() })
	ctx, cancel := context.WithTimeout(ctx, servers.ProbeTimeout())
	defer cancel()
	nodes, _, err := listing.Nodes(ctx, best.API)
	v.NodesError = render.Cause(err)
	for _, n := range nodes {
		v.Nodes = append(v.Nodes, nodeview.New(n))
	}
	return v, nil
}

// allFailed combines the probes' errors, returning a single one if they have the
// same reason and remedy.
func allFailed(probes []cli.Server) error {
	first := errs.From(probes[0].Err)
	for _, p := range probes {
		e := errs.From(p.Err)
		if e.Reason != first.Reason || e.Hint != first.Hint || e.Reason == client.ReasonNoServer {
			if len(probes) == 1 {
				break
			}
			all := errs.New(first.Code, client.ReasonNoServer, "none of %d servers responded", len(probes))
			text := ""
			for _, p := range probes {
				text += "; " + render.Cause(p.Err)
			}
			all.Message += text
			return all.WithHint("%s", cmp.Or(first.Hint, "run `trivet doctor`"))
		}
	}
	return probes[0].Err
}

// joinServers lists the probed servers, followed by the members that the context
// omits.
func joinServers(probes []cli.Server, st *operatorv1.StatusResponse) []serverView {
	out := []serverView{}
	listed := map[string]bool{}
	for _, p := range probes {
		v := serverView{Address: p.Address, Reachable: p.Err == nil}
		var known *operatorv1.Server
		if p.Err == nil {
			v.Name, v.Version, v.Revision, v.Ready = p.Status.GetServer(), p.Status.GetVersion(), p.Status.GetRevision(), p.Status.GetReady()
			known = findServer(st.GetServers(), func(s *operatorv1.Server) bool { return s.GetName() == v.Name })
		} else {
			v.Error = render.Cause(p.Err)
			known = findServer(st.GetServers(), func(s *operatorv1.Server) bool { return s.GetAddress() == p.Address })
		}
		if known == nil && p.Err != nil {
			continue // not a member; reported as a problem of the context
		}
		v.Name = cmp.Or(v.Name, known.GetName())
		v.Leader = v.Name != "" && v.Name == st.GetLeader()
		v.Voter, v.Problem = known.GetVoter(), known.GetProblem()
		listed[v.Name] = true
		out = append(out, v)
	}
	for _, s := range st.GetServers() {
		if !listed[s.GetName()] {
			out = append(out, serverView{
				Name: s.GetName(), Address: s.GetAddress(), Leader: s.GetLeader(), Voter: s.GetVoter(),
				Reachable: s.GetReachable(), Ready: s.GetReachable() && s.GetProblem() == "", Problem: s.GetProblem(),
				Version: s.GetVersion(), Revision: s.GetRevision(),
			})
		}
	}
	return out
}

func findServer(servers []*operatorv1.Server, match func(*operatorv1.Server) bool) *operatorv1.Server {
	if i := slices.IndexFunc(servers, match); i >= 0 {
		return servers[i]
	}
	return nil
}

func printStatus(a *cli.App, w io.Writer, v statusView) error {
	if k := v.Kubernetes; k != nil {
		line := fmt.Sprintf("Kubernetes context %s (%s): user %s, role %s, trivet in namespace %s",
			cmp.Or(k.Context, "in-cluster"), k.Server, k.User, k.Role, k.ManagerNamespace)
		if _, err := fmt.Fprintln(w, render.Clean(line)); err != nil {
			return err
		}
	}
	leader := "no leader"
	if v.Leader != "" {
		leader = "leader " + v.Leader
	}
	if _, err := fmt.Fprintf(w, "cluster %s (context %s): %s, term %d, revision %d\n%s, %s, %s, %s, %s\n\n",
		render.Clean(v.ClusterID), render.Clean(v.Context), render.Clean(leader), v.Term, v.Revision,
		count(v.Counts.Clients, "client"), count(v.Counts.Agents, "agent"), count(v.Counts.Intercepts, "intercept"),
		count(v.Counts.Workloads, "workload"), count(v.Counts.Nodes, "node")); err != nil {
		return err
	}
	p := a.Printer()
	if v.NodesError != "" {
		p.Notef("Warning: failed to list nodes: %s", v.NodesError)
	}
	for _, f := range v.Problems {
		p.Notef("%s", render.Clean(f.String()))
	}
	if err := render.List(p, v.Servers, 0, "servers", []render.Column[serverView]{
		{Name: "SERVER", Value: func(s serverView) string { return cmp.Or(s.Name, s.Address) }},
		{Name: "ADDRESS", Value: func(s serverView) string { return s.Address }},
		{Name: "ROLE", Value: serverView.role},
		{Name: "REACHABLE", Value: func(s serverView) string { return render.YesNo(s.Reachable) }},
		{Name: "VERSION", Value: func(s serverView) string { return s.Version }},
		{Name: "REVISION", Value: func(s serverView) string { return render.OptionalNumber(s.Revision) }},
		{Name: "ERROR", Wide: true, Value: func(s serverView) string { return s.Error }},
	}); err != nil || len(v.Nodes) == 0 {
		return err
	}
	if _, err := fmt.Fprintln(w); err != nil {
		return err
	}
	return render.List(p, v.Nodes, 0, "nodes", nodeview.Columns)
}

func (s serverView) role() string {
	switch {
	case s.Leader:
		return "leader"
	case !s.Ready && (s.Reachable || s.Problem != ""):
		return "not ready"
	case s.Voter:
		return "follower"
	}
	return ""
}

func count(n uint32, noun string) string {
	if n == 1 {
		return "1 " + noun
	}
	return fmt.Sprintf("%d %ss", n, noun)
}
