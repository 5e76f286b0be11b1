//go:build e2e

package harmless

import (
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"testing"
)

// A fault is a kind of harm in a phase.
type fault struct{ phase, harm string }

// A finding counts the requests with a fault, and describes the first.
type finding struct {
	count   int
	example string
}

// judge reports each cell in a subtest.
func (p *play) judge() {
	for pair := range slices.Chunk(p.sides, 2) {
		p.t.Run(pair[0].pair.String(), func(t *testing.T) {
			judgeCell(t, pair[0], pair[1])
			if t.Failed() {
				t.Logf("repeat it with -run TestMatrix -cells '^%v$'", cell{p.setting, pair[0].pair})
			}
		})
	}
	for _, line := range p.ledger.takeUnknown() {
		// An intercept ends each connection that it takes over with a request of its own.
		if p.setting.command == "catch" || !strings.Contains(line, " HEAD /.trivet ") {
			p.t.Errorf("a server ran a request that no client sent: %s", line)
		}
	}
}

func judgeCell(t *testing.T, s, control *side) {
	faults, excuses := s.findFaults(), control.findFaults()
	byName := func(a, b fault) int { return strings.Compare(a.phase+a.harm, b.phase+b.harm) }
	for _, f := range slices.SortedFunc(maps.Keys(faults), byName) {
		if _, isExcused := excuses[f]; !isExcused {
			t.Errorf("%s: %s (%d of them, and none in the control), such as %s", f.phase, f.harm, faults[f].count, faults[f].example)
		}
	}
	// Only a client without a spare server must fail, and only while its server is down.
	for f, found := range excuses {
		if f.phase == whileDown && !s.pair.client.isProxy() {
			continue
		}
		t.Logf("in the control, %s: %s (%d of them), such as %s", f.phase, f.harm, found.count, found.example)
		if found.count > 1 {
			t.Error("the cell proves nothing, because its control would excuse too much")
		}
	}

	if missed := s.listMissed(); len(missed) > 0 {
		t.Errorf("the %s did not get %d of the owner's %d requests, such as %v", s.play.setting.command, len(missed), len(s.wanted), missed[0])
	}
	if len(s.wanted) == 0 {
		t.Error("the cell proves nothing, because the command was to get no request")
	}
	held := slices.DeleteFunc(slices.Clone(s.requests), func(r *request) bool { return r.breakpoint == nil })
	if len(held) > 0 && countRuns(held, onLaptop) == 0 {
		t.Errorf("the cell proves nothing, because no request reached the breakpoint, such as %v", held[0])
	}
}

// listMissed returns the wanted requests that have not reached the laptop, or that the catch has not printed.
func (s *side) listMissed() []*request {
	printed := s.play.printed.String()
	return slices.DeleteFunc(slices.Clone(s.wanted), func(r *request) bool {
		if s.play.setting.command == "catch" {
			return strings.Contains(printed, r.id)
		}
		return r.hasRun(onLaptop)
	})
}

func (s *side) findFaults() map[fault]finding {
	faults := map[fault]finding{}
	note := func(f fault, r *request) {
		found := faults[f]
		if found.count == 0 {
			found.example = r.String()
		}
		found.count++
		faults[f] = found
	}
	for _, r := range s.requests {
		whose := "a stranger's request "
		if r.key != "" {
			whose = "the owner's request "
		}
		if harm := s.findHarm(r); harm != "" {
			note(fault{r.phase, whose + harm}, r)
		}
	}
	if s.kept != nil && !s.hasKeptConnection() {
		note(fault{stopped, "the client had to reconnect"}, s.kept)
	}
	return faults
}

// findHarm compares a request with the servers' logs and with what its client got. It returns "" if all agree.
func (s *side) findHarm(r *request) string {
	runs, body := r.listRuns(), r.body()
	mayDivert := r.key != "" && s.play.setting.command == "intercept" && !s.isControl
	// The owner pays: the router may refuse a request that waits on the laptop, which a retry policy then sends there again.
	mayRefuse := mayDivert && r.breakpoint != nil && !r.isAbandoned && !r.hasRun(inPod)
	mayRepeat := mayRefuse && s.pair.client.library == withRetries
	switch {
	case len(runs) > 1 && !mayRepeat:
		return "was repeated"
	case mayRefuse && !strings.HasPrefix(r.outcome, answered):
		return ""
	case strings.HasPrefix(r.outcome, failed) && len(runs) == 0:
		return "was lost"
	case strings.HasPrefix(r.outcome, failed):
		return "ran, but lost its answer"
	case r.outcome != answered+body || len(runs) == 0:
		return "was wrongly answered"
	case runs[0].content != describeContent(http.MethodPost, r.target, []byte(body)):
		return "was changed"
	case runs[0].place == onLaptop && !mayDivert:
		return "went to the laptop"
	case runs[0].place == inPod && runs[0].peer.Addr() != s.play.cluster.V4.Addr().Addr().Prev():
		return "came from another address"
	}
	return ""
}

// hasKeptConnection reports whether a request after the command's end came from the same port as s.kept.
func (s *side) hasKeptConnection() bool {
	first := s.kept.listRuns()
	if len(first) == 0 {
		return true // its loss is a fault of its own
	}
	return slices.ContainsFunc(s.requests, func(r *request) bool {
		return r.phase == stopped && slices.ContainsFunc(r.listRuns(), func(run run) bool { return run.peer == first[0].peer })
	})
}

func (r *request) String() string {
	var runs []string
	for _, run := range r.listRuns() {
		runs = append(runs, fmt.Sprintf("%s, from %v: %.48s", run.place, run.peer, run.content))
	}
	outcome := r.outcome
	if body, ok := strings.CutPrefix(outcome, answered); ok {
		outcome = fmt.Sprintf("%d bytes for %d, beginning with %.12s", len(body), len(r.body()), body)
	}
	return fmt.Sprintf("%s: the client got %.200q, and the servers logged %q", r.id, outcome, runs)
}
