package clusterpages

import (
	"slices"
	"strings"
	"sync"

	"trivet/cmd/trivet/internal/cli/ui/console"
	"trivet/internal/slicesx"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// maxElections keeps the problems and the actors in view.
const maxElections = 5

type overviewView struct {
	Status      *operatorv1.StatusResponse
	Leader      string // empty unless it is reachable
	Reachable   int
	Health      badge
	Problems    console.List[*operatorv1.Finding]
	ProblemsErr error
	Elections   []*operatorv1.Election // newest first
	// Lost names the unreachable servers, if the others still have a leader with a quorum.
	Lost []string
	// Commit is the highest commit index of any server.
	Commit uint64
	// The trees are nil unless the user is an operator and, for NodeTree, has chosen one of Nodes.
	LeaderTree, NodeTree *tree
	Nodes                []string
}

// loadOverview succeeds without a leader.
func (n *nodeInspector) loadOverview(r *console.Request) (_ any, err error) {
	var v overviewView
	var findings []*operatorv1.Finding
	var wg sync.WaitGroup // all calls wait for a hung server
	wg.Go(func() { findings, v.ProblemsErr = listFindings(r) })
	if r.Can(operators...) {
		wg.Go(func() { v.LeaderTree = loadLeaderTree(r) })
		wg.Go(func() { v.Nodes = listNodeNames(r) })
		if node := r.Param("node"); node != "" {
			wg.Go(func() { v.NodeTree = n.loadTree(r, node) })
		}
	}
	v.Status, err = newAPI(r).Status(r.Context(), new(operatorv1.StatusRequest))
	wg.Wait()
	if err != nil {
		return nil, err
	}
	slices.SortFunc(v.Status.GetServers(), func(a, b *operatorv1.Server) int { return strings.Compare(a.GetName(), b.GetName()) })
	for _, s := range slicesx.Filter(v.Status.GetServers(), (*operatorv1.Server).GetReachable) {
		v.Reachable++
		v.Commit = max(v.Commit, s.GetIndexes().GetCommit())
		if s.GetLeader() {
			v.Leader = s.GetName()
		}
	}
	v.Elections = v.Status.GetElections()
	slices.Reverse(v.Elections)
	v.Elections = v.Elections[:min(len(v.Elections), maxElections)]
	problems := slicesx.Filter(findings, isProblem)
	v.Problems = console.Paginate(r, problems, nil)
	v.Lost = v.listSurvivedLosses(findings)
	v.Health = v.summarizeHealth(problems)
	return v, nil
}

// Lag returns the number of committed entries that a reachable server has yet to apply.
func (v overviewView) Lag(s *operatorv1.Server) uint64 {
	return v.Commit - min(v.Commit, s.GetIndexes().GetApplied())
}

func (v overviewView) listSurvivedLosses(findings []*operatorv1.Finding) (names []string) {
	hasQuorum := slices.ContainsFunc(findings, func(f *operatorv1.Finding) bool {
		return f.GetKind() == "cluster" && f.GetCheck() == "leader" && f.GetLevel() == "ok"
	})
	if !hasQuorum || v.Leader == "" {
		return nil
	}
	for _, f := range slicesx.Filter(findings, isLostServer) {
		names = append(names, f.GetTarget())
	}
	return names
}

func isLostServer(f *operatorv1.Finding) bool {
	return f.GetKind() == "server" && f.GetCheck() == "reachable" && isProblem(f)
}

func (v overviewView) summarizeHealth(problems []*operatorv1.Finding) badge {
	isOtherFailure := func(f *operatorv1.Finding) bool { return f.GetLevel() != "warning" && !isLostServer(f) }
	switch {
	case v.Leader == "":
		return badge{"no leader", "bad"}
	case v.ProblemsErr != nil:
		return badge{"not checked", "warn"}
	case len(v.Lost) > 0 && !slices.ContainsFunc(problems, isOtherFailure):
		// The loss is critical for that server, but the cluster is built to survive it.
		return badge{"degraded", "warn"}
	case len(problems) > 0:
		return describeLevel(problems[0].GetLevel())
	}
	return badge{"healthy", "ok"}
}

func transferLeadership(r *console.Request) (console.Result, error) {
	resp, err := newAPI(r).TransferLeadership(r.Context(), &operatorv1.TransferLeadershipRequest{To: r.FormValue("to")})
	return console.Result{Message: "The leader is now " + resp.GetLeader()}, err
}

// listFindings returns the findings, most severe first.
func listFindings(r *console.Request) ([]*operatorv1.Finding, error) {
	resp, err := newAPI(r).Diagnose(r.Context(), new(operatorv1.DiagnoseRequest))
	return resp.GetFindings(), err
}

func isProblem(f *operatorv1.Finding) bool {
	return f.GetLevel() != "ok" && f.GetLevel() != "skipped" && f.GetLevel() != "note"
}

func describeLevel(level string) badge {
	return badge{level, map[string]string{"ok": "ok", "warning": "warn", "unknown": "bad", "critical": "bad"}[level]}
}

// splitCode splits a hint into pairs of prose and a backquoted command. The last pair may
// lack the command.
func splitCode(hint string) [][]string {
	return slices.Collect(slices.Chunk(strings.Split(hint, "`"), 2))
}
