//go:build e2e

package incidents

import (
	"cmp"
	"fmt"
	"strings"
	"sync"
	"testing"
	"text/tabwriter"
	"time"

	"trivet/test/kit/needs"
)

const (
	// firstChange is the time into the healthy phase at which an application's changes begin.
	firstChange    = 45 * time.Second
	changeInterval = 90 * time.Second
	// idleLimit is the longest time for which a healthy worker finishes nothing.
	idleLimit = 2 * time.Minute
)

// TestOddSystems checks that top names no cause on healthy systems that look as if something were wrong.
func TestOddSystems(t *testing.T) {
	needs.Proof(t)
	setUp(t, oddSystems)
	runHealthyPhase(t, oddSystems)
}

// A silence tells how quiet top was about a healthy application.
type silence struct {
	// falseAlarms counts the polls that name a cause, even one that has ended.
	polls, falseAlarms int
	// first is the first entry of the first false alarm.
	first string
	users answers
}

func runHealthyPhase(t *testing.T, apps []application) {
	silences := make([]silence, len(apps)) // without polls for those that -run leaves out
	t.Run("healthy", func(t *testing.T) {
		for i, app := range apps {
			t.Run(app.name, func(t *testing.T) {
				t.Parallel()
				// The applications are polled in turn.
				time.Sleep(healthyPollInterval * time.Duration(i) / time.Duration(len(apps)))
				app.checkSilence(t, &silences[i])
			})
		}
	})
	scoreSilences(t, apps, silences)
}

// checkSilence polls top while it makes the application's changes. It fills in s even if the test is stopped.
func (app application) checkSilence(t *testing.T, s *silence) {
	ns, start := namespace(app.name), time.Now()
	var polling sync.WaitGroup
	var polls []poll
	polling.Go(func() { polls = ns.watch(start, healthyPollInterval, *healthyFor) })
	defer func() {
		polling.Wait()
		s.count(t, start, polls)
		ns.save(t, "healthy", start, polls, t.Failed())
	}()
	for i, at := 0, firstChange; len(app.changes) > 0 && at < *healthyFor; i, at = i+1, at+changeInterval {
		time.Sleep(time.Until(start.Add(at)))
		app.changes[i%len(app.changes)](t, ns)
	}
	polling.Wait()
	s.users = app.checkHealth(t, time.Since(start).Round(time.Second))
}

// checkHealth fails the test if top had a reason to speak in the last period. It returns what the steady traffic saw.
func (app application) checkHealth(t *testing.T, period time.Duration) answers {
	ns := namespace(app.name)
	for _, worker := range app.workers {
		ns.checkAnswers(t, worker, period)
		ns.checkAnswers(t, worker, idleLimit) // it has not stopped since
	}
	exits := ns.kubectl(t, "get", "pods", "-o", "jsonpath={.items[*].status.containerStatuses[*].lastState.terminated.finishedAt}")
	for exit := range strings.FieldsSeq(exits) {
		at, err := time.Parse(time.RFC3339, exit)
		must(t, err)
		if time.Since(at) < period {
			t.Errorf("the application was not healthy: a container exited at %s", exit)
		}
	}
	if failed := ns.kubectl(t, "get", "jobs", "-o", "jsonpath={.items[?(@.status.failed)].metadata.name}"); failed != "" {
		t.Errorf("the application was not healthy: %s failed", failed)
	}
	return ns.checkAnswers(t, "load", period)
}

func (ns namespace) checkAnswers(t *testing.T, workload string, period time.Duration) answers {
	a := ns.answers(t, workload, period)
	if a.total == 0 || a.failed > 0 {
		t.Errorf("the application was not healthy: %s in the last %s: %s %s", workload, period, a, a.lastFailure)
	}
	return a
}

// count counts the false alarms, and fails the test on any complaint.
func (s *silence) count(t *testing.T, start time.Time, polls []poll) {
	s.polls = len(polls)
	noisy := 0
	seen := map[string]bool{}
	for _, p := range polls {
		if len(p.causes) > 0 {
			s.falseAlarms++
			s.first = cmp.Or(s.first, p.causes[0].String())
		}
		complaints := p.complaints()
		if len(complaints) > 0 {
			noisy++
		}
		for _, complaint := range complaints {
			if !seen[complaint] {
				seen[complaint] = true
				t.Logf("after %s: %s", p.Start.Sub(start).Round(time.Second), complaint)
			}
		}
	}
	if noisy > 0 {
		t.Errorf("%d of %d polls show a cause or a warning", noisy, len(polls))
	}
}

// complaints returns all that a healthy application should not get.
func (p poll) complaints() []string {
	var all []string
	for _, c := range p.causes {
		all = append(all, c.String())
	}
	for _, w := range p.warnings {
		all = append(all, "warning: "+w.Message)
	}
	if text := cmp.Or(p.Error, p.Stderr); text != "" {
		all = append(all, strings.TrimSpace(text))
	}
	return all
}

func scoreSilences(t *testing.T, apps []application, silences []silence) {
	var table strings.Builder
	w := tabwriter.NewWriter(&table, 0, 0, 2, ' ', 0)
	fmt.Fprintln(w, "HEALTHY\tFALSE ALARMS\tSTEADY TRAFFIC\tFIRST ENTRY")
	falseAlarms, polls := 0, 0
	for i, s := range silences {
		if s.polls == 0 {
			continue
		}
		falseAlarms += s.falseAlarms
		polls += s.polls
		fmt.Fprintf(w, "%s\t%d of %d\t%s\t%s\n", apps[i].name, s.falseAlarms, s.polls, s.users, cmp.Or(s.first, "-"))
	}
	if polls == 0 {
		return
	}
	must(t, w.Flush())
	t.Logf("\n%sfalse alarms: %d of %d polls", &table, falseAlarms, polls)
}
