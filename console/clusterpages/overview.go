package clusterpages

import (
	"regexp"
	"slices"
	"strings"
	"sync"

	"trivet/console"
	"trivet/internal/render"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// overviewProblems is the number of problems that the overview lists.
const overviewProblems = 8

type overviewView struct {
	Status       *operatorv1.StatusResponse
	Leader       string // empty unless it is reachable
	Reachable    int
	Health       badge
	Problems     []*operatorv1.Finding
	MoreProblems bool
	ProblemsErr  error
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
	v.Problems, v.MoreProblems = problems[:min(len(problems), overviewProblems)], len(problems) > overviewProblems
	v.Health = v.summarizeHealth()
	return v, nil
}

func (v overviewView) summarizeHealth() badge {
	switch {
	case v.Leader == "":
		return badge{"no leader", "bad"}
	case v.ProblemsErr != nil:
		return badge{"not checked", "warn"}
	case len(v.Problems) > 0:
		return describeLevel(v.Problems[0].GetLevel())
	}
	return badge{"healthy", "ok"}
}

func transferLeadership(r *console.Request) (console.Result, error) {
	resp, err := newAPI(r).TransferLeadership(r.Context(), &operatorv1.TransferLeadershipRequest{To: r.FormValue("to")})
	return console.Result{Message: "The leader is now " + resp.GetLeader()}, err
}

type doctorView struct {
	Counts map[string]int // by level
	List   console.List[*operatorv1.Finding]
}

func loadDoctor(r *console.Request) (any, error) {
	findings, err := listFindings(r)
	v := doctorView{Counts: map[string]int{}}
	for _, f := range findings {
		v.Counts[f.GetLevel()]++
	}
	v.List = console.Paginate(r, findings, func(f *operatorv1.Finding) string {
		return render.JoinFields(f.GetLevel(), f.GetKind(), f.GetTarget(), f.GetCheck(), f.GetMessage())
	})
	return v, err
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

const uuid = `([0-9a-f]{8})(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}`

var (
	interceptPattern = regexp.MustCompile(uuid + `:(\S+)`)
	uuidPattern      = regexp.MustCompile(uuid)
)

// shortenIDs abbreviates the UUIDs in the name of an actor, and puts the name of an intercept
// before its session.
func shortenIDs(s string) string {
	s = interceptPattern.ReplaceAllString(s, "$2 (session $1…)")
	return uuidPattern.ReplaceAllString(s, "$1…")
}
