//go:build e2e

package incidents

import (
	"cmp"
	"encoding/json"
	"flag"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"text/tabwriter"
	"time"

	"trivet/test/kit/needs"
)

var (
	healthyFor = flag.Duration("healthy", 10*time.Minute, "the length of the healthy phase")
	saveDir    = flag.String("save", "", "save the answers of top, and the rows behind them, in this `directory`")
	saveAll    = flag.Bool("save-all", true, "with -save, also save the phases in which top was right")
)

const (
	// deadline is the time after a fault at which top must be right.
	deadline = 30 * time.Second
	// passPercent of the incidents must be right.
	passPercent = 90

	// A new top reads the workloads' whole past, on CPUs that the laptop and the nodes share here.
	// More frequent polls of all applications starve them, which top then rightly reports.
	faultPollInterval   = 15 * time.Second
	healthyPollInterval = time.Minute
	// settleLimit bounds the wait for top to notice a repair.
	settleLimit = time.Minute
)

func TestIncidents(t *testing.T) {
	needs.Proof(t)
	setUp(t, applications)

	// This phase also gives the workloads a past.
	runHealthyPhase(t, applications)

	verdicts := make([]*verdict, len(incidents)) // nil for those that -run leaves out
	// The applications share this machine's CPUs, so a fault in one would be a second fault in the others.
	t.Run("faults", func(t *testing.T) {
		for i, in := range incidents {
			t.Run(in.app+"/"+in.name, func(t *testing.T) {
				verdicts[i] = &verdict{first: "the fault was not planted"}
				*verdicts[i] = in.run(t)
			})
		}
	})
	score(t, verdicts)
}

// A poll is one run of "trivet top -o json".
type poll struct {
	Start, End time.Time
	Output     json.RawMessage
	Stderr     string
	Error      string

	causes   []cause
	warnings []warning
}

type warning struct{ Message string }

type cause struct {
	Kind, Pod, Summary string
	Workload           struct{ Namespace, Workload, Service, Host, Address, Node string }
	Ended              *time.Time
}

func (c cause) name() string {
	return cmp.Or(c.Workload.Workload, c.Workload.Service, c.Workload.Host, c.Workload.Address, c.Workload.Node)
}

func (c cause) String() string { return fmt.Sprintf("%s %s: %s", c.Kind, c.name(), c.Summary) }

func (ns namespace) top() poll {
	p := poll{Start: time.Now()}
	out, stderr, err := ns.trivet("top", "-o", "json")
	p.End, p.Stderr = time.Now(), stderr
	if json.Valid(out) {
		p.Output = out
	}
	var page struct {
		Causes   []cause
		Warnings []warning
	}
	if err := cmp.Or(err, json.Unmarshal(out, &page)); err != nil {
		p.Error = err.Error()
		return p
	}
	p.causes, p.warnings = page.Causes, page.Warnings
	return p
}

// watch polls top at each interval after start, the last time when length has passed. It
// leaves out the polls that a slow one has delayed.
func (ns namespace) watch(start time.Time, interval, length time.Duration) []poll {
	var polls []poll
	for at := interval; at < length; at += interval {
		if wait := time.Until(start.Add(at)); wait >= 0 {
			time.Sleep(wait)
			polls = append(polls, ns.top())
		}
	}
	time.Sleep(time.Until(start.Add(length)))
	return append(polls, ns.top())
}

type verdict struct {
	// right tells whether top was right at the deadline.
	right bool
	// after is the time until top was right for the first time, or 0.
	after time.Duration
	// first is the first entry at the deadline.
	first string
	// users tells what the fault did to the steady traffic.
	users answers
}

func (in incident) run(t *testing.T) verdict {
	ns := namespace(in.app)
	var pod string
	if in.kinds == "replica" {
		pod = ns.pods(t, in.workload)[0]
	}
	t.Cleanup(func() {
		in.repair(t, ns)
		ns.awaitAnswers(t)
		ns.settle(t)
	})
	in.fault(t, ns)
	start := time.Now()
	polls := ns.watch(start, faultPollInterval, deadline)
	v := verdict{users: ns.answers(t, "load", time.Since(start).Round(time.Second))}
	for _, p := range polls {
		v.right, v.first = false, cmp.Or(p.Error, "no cause")
		if len(p.causes) > 0 {
			c := p.causes[0]
			rightPod := pod == "" || c.Pod == pod
			v.right = slices.Contains(strings.Split(in.kinds, "|"), c.Kind) && c.name() == in.workload && rightPod
			v.first = c.String()
		}
		if v.right && v.after == 0 {
			v.after = p.Start.Sub(start)
		}
	}
	ns.save(t, in.name, start, polls, !v.right)
	t.Logf("right: %t; %s; %s", v.right, v.first, v.users)
	return v
}

// settle waits until top reports nothing that is still going on. If it does not, the next
// incident has to be named in spite of that.
func (ns namespace) settle(t *testing.T) {
	err := retry(faultPollInterval, settleLimit, func() error {
		for _, c := range ns.top().causes {
			if c.Ended == nil {
				return fmt.Errorf("%s after the repair, top still reports %s", settleLimit, c)
			}
		}
		return nil
	})
	if err != nil {
		t.Log(err)
	}
}

func score(t *testing.T, verdicts []*verdict) {
	var table strings.Builder
	w := tabwriter.NewWriter(&table, 0, 0, 2, ' ', 0)
	fmt.Fprintln(w, "INCIDENT\tEXPECTED\tVERDICT\tRIGHT AFTER\tSTEADY TRAFFIC\tFIRST ENTRY")
	right, total := 0, 0
	for i, v := range verdicts {
		if v == nil {
			continue
		}
		total++
		word, after := "WRONG", "-"
		if v.right {
			right++
			word = "right"
		}
		if v.after > 0 {
			after = v.after.Round(time.Second).String()
		}
		in := incidents[i]
		fmt.Fprintf(w, "%s/%s\t%s %s\t%s\t%s\t%s\t%s\n", in.app, in.name, in.kinds, in.workload, word, after, v.users, v.first)
	}
	if total == 0 {
		return
	}
	must(t, w.Flush())
	t.Logf("\n%sscore: %d of %d", &table, right, total)
	if 100*right < passPercent*total {
		t.Errorf("fewer than %d%% of the incidents are right", passPercent)
	}
}

// save writes, if -save is set, what is needed to try other rules on an incident or a healthy
// phase. It must be called right after the last poll, while the pods are in the same state.
func (ns namespace) save(t *testing.T, name string, start time.Time, polls []poll, failed bool) {
	if *saveDir == "" || (!failed && !*saveAll) {
		return
	}
	dir := filepath.Join(*saveDir, string(ns), name)
	end := polls[len(polls)-1].Start
	record, err := json.MarshalIndent(map[string]any{"Start": start, "End": end, "Polls": polls}, "", " ")
	must(t, err)
	writeFile(t, filepath.Join(dir, "polls.json"), record)

	commands := map[string][]string{"workloads": {"list", "-o", "json"}}
	for _, table := range []string{"requests", "requests_waiting", "requests_pods"} {
		query := fmt.Sprintf("SELECT * FROM %s WHERE time <= '%s' ORDER BY time", table, end.Format(time.RFC3339Nano))
		commands[table] = []string{"sql", query, "--since", start.Add(-5 * time.Minute).Format(time.RFC3339), "-o", "json"}
	}
	var (
		wg      sync.WaitGroup
		mu      sync.Mutex
		outputs = map[string][]byte{}
	)
	for file, args := range commands {
		wg.Go(func() {
			out, _, err := ns.trivet(args...)
			if err != nil {
				// An older trivet lacks some tables.
				if !strings.Contains(err.Error(), "no such table") {
					t.Errorf("save %s: %v", file, err)
				}
				return
			}
			mu.Lock()
			defer mu.Unlock()
			outputs[file] = out
		})
	}
	wg.Wait()
	outputs["kubernetes"] = []byte(ns.kubectl(t, "get", "pods,replicasets,deployments,jobs,services", "-o", "json"))
	for file, out := range outputs {
		writeFile(t, filepath.Join(dir, file+".json"), out)
	}
}
