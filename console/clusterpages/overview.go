package clusterpages

import (
	"slices"
	"strings"
	"sync"

	"trivet/console"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

type overviewView struct {
	Status      *operatorv1.StatusResponse
	Leader      string // empty unless it is reachable
	Reachable   int
	Health      badge
	Problems    console.List[*operatorv1.Finding]
	ProblemsErr error
}

// loadOverview makes only calls that work without a leader.
func loadOverview(r *console.Request) (_ any, err error) {
	var v overviewView
	var findings []*operatorv1.Finding
	var wg sync.WaitGroup // both calls wait for a hung server
	wg.Go(func() { findings, v.ProblemsErr = listFindings(r) })
	v.Status, err = newAPI(r).Status(r.Context(), new(operatorv1.StatusRequest))
	wg.Wait()
	if err != nil {
		return nil, err
	}
	slices.SortFunc(v.Status.GetServers(), func(a, b *operatorv1.Server) int { return strings.Compare(a.GetName(), b.GetName()) })
	for _, s := range selectItems(v.Status.GetServers(), (*operatorv1.Server).GetReachable) {
		v.Reachable++
		if s.GetLeader() {
			v.Leader = s.GetName()
		}
	}
	problems := selectItems(findings, isProblem)
	v.Problems = console.Paginate(r, problems, nil)
	v.Health = v.summarizeHealth(problems)
	return v, nil
}

func (v overviewView) summarizeHealth(problems []*operatorv1.Finding) badge {
	switch {
	case v.Leader == "":
		return badge{"no leader", "bad"}
	case v.ProblemsErr != nil:
		return badge{"not checked", "warn"}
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
