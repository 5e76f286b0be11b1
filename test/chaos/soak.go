//go:build linux

package chaos

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"sync"
	"text/tabwriter"
	"time"

	"github.com/prometheus/procfs"
	"golang.org/x/sync/errgroup"

	"trivet/dev/launch"
	"trivet/internal/timing/retry"
	"trivet/test/kit/devtest"
)

const (
	// soakPause lets a round's connections and sessions end before the next sample.
	soakPause = 5 * time.Second
	// burstSize is the number of concurrent connections per route and round.
	burstSize = 8
	// minSamples gives each third of a soak a meaningful median.
	minSamples = 9
)

// A resource may grow by slack plus fraction of its value.
type resource struct {
	name            string
	slack, fraction float64
}

// A third of a 30-minute soak has about 50 rounds, so these limits catch a leak of one
// goroutine or descriptor in seven rounds.
var (
	memory      = resource{"private MiB", 2, 0.1}
	goroutines  = resource{"goroutines", 6, 0}
	descriptors = resource{"descriptors", 4, 0}
	threads     = resource{"threads", 4, 0}
	resources   = []resource{memory, goroutines, descriptors, threads}
)

// Growth describes one resource of one process during a soak.
type Growth struct {
	Process  string `json:"process"`
	Resource string `json:"resource"`
	// Medians covers the thirds of the soak. The first third is a warm-up.
	Medians [3]float64 `json:"medians"`
	// Grew is set if the last median exceeds the second by more than the tolerance.
	Grew bool `json:"grew"`
}

// A subject is a process that must live through the soak.
type subject struct {
	name            string
	pid             int
	countGoroutines goroutineCounter
	samples         map[resource][]float64
}

type goroutineCounter func(context.Context) (float64, error)

func countFromMetric(p *launch.Process, metric string) goroutineCounter {
	return func(ctx context.Context) (float64, error) { return devtest.Metric(ctx, p, metric) }
}

// schedulerTrace makes a Go process list its goroutines periodically. Clients have no metrics.
const schedulerTrace = "GODEBUG=schedtrace=10000,scheddetail=1"

// liveGoroutine matches a line of that list, except for the status _Gdead.
var liveGoroutine = regexp.MustCompile(`G\d+: status=[^6]`)

func countFromTrace(p *launch.Process) goroutineCounter {
	return func(context.Context) (float64, error) {
		log, err := os.ReadFile(p.LogFile)
		lists := bytes.Split(log, []byte("SCHED "))
		if len(lists) < 3 {
			return 0, errors.Join(err, errors.New("no complete scheduler trace"))
		}
		return float64(len(liveGoroutine.FindAllIndex(lists[len(lists)-2], -1))), nil
	}
}

// Soak churns intercepts, sessions, connections, rollouts and queries on the installation
// of [System], and measures every long-lived process after each round.
var Soak = func() *Suite {
	s := *System
	s.faults, s.bugs = []faultKind{{name: "churn", run: (*run).churn}}, nil
	s.minSteps, s.minPause, s.maxPause = minSamples, 0, 0
	s.start, s.recover, s.finish = (*run).startSoak, (*run).sampleSubjects, (*run).finishSoak
	return &s
}()

func (r *run) startSoak(ctx context.Context) error {
	r.clientEnv = []string{schedulerTrace}
	return sequence(ctx, r.install, r.findSubjects, fillTaskHistory)
}

func (r *run) churn(ctx context.Context) error {
	logs := r.command("debug", "logs", "root.traffic", "--node", pick(r, r.nodes...).Name)
	return sequence(ctx, r.useFeatures, r.sendBurst, r.watchRows, logs)
}

func (r *run) sampleSubjects(ctx context.Context) error {
	actions := []action{r.awaitRepaired, pause(soakPause)}
	for _, s := range r.subjects {
		actions = append(actions, r.eventually(CheckProcesses, s.sample))
	}
	return sequence(ctx, actions...)
}

func (r *run) finishSoak(context.Context) (err error) {
	if r.result.Passed() { // otherwise there may be too few samples
		r.result.Growth, err = judgeGrowth(r.subjects)
	}
	return err
}

// fillTaskHistory ends more threads than a node remembers for naming pods. Otherwise that
// bounded history would still be filling up at the end of the soak.
func fillTaskHistory(ctx context.Context) error {
	const total, batch = 70_000, 100
	for range total / batch {
		var wg sync.WaitGroup
		for range batch {
			wg.Go(runtime.LockOSThread) // the thread ends with the goroutine
		}
		wg.Wait()
		// A node that misses events discards its history.
		if err := retry.Sleep(ctx, 80*time.Millisecond); err != nil {
			return err
		}
	}
	return nil
}

func (r *run) sendBurst(ctx context.Context) error {
	var group errgroup.Group
	for _, rt := range slices.Repeat(r.routes, burstSize) {
		group.Go(func() error {
			if _, err := rt.request(ctx, maxPayload); err != nil {
				return &Violation{CheckTraffic, fmt.Sprintf("%s: %v", rt.name, err)}
			}
			r.count(countRequests, 1)
			return nil
		})
	}
	return group.Wait()
}

// watchRows kills a watch after its first row, which leaves the cleanup to the nodes.
func (r *run) watchRows(ctx context.Context) error {
	var rows eventTimes
	p := r.newProcess(r.operator.name, r.operator.host, "module", "watch", ledgerModule, "-o", "jsonl")
	p.Stdout = &rows
	if err := p.Start(); err != nil {
		return err
	}
	return errors.Join(r.await(ctx, CheckCommands, func(context.Context) error {
		if rows.latest("").IsZero() {
			return fmt.Errorf("module watch prints no row: %s", p.LogTail())
		}
		return nil
	}), p.Kill())
}

func (r *run) findSubjects(context.Context) error {
	add := func(name string, pid int, count goroutineCounter) {
		r.subjects = append(r.subjects, &subject{name, pid, count, map[resource][]float64{}})
	}
	for _, s := range r.servers {
		add(s.Name, s.PID(), countFromMetric(s.Process, "go_goroutines"))
	}
	for _, n := range r.nodes {
		add(n.Name+" supervisor", n.PID(), countFromMetric(n.Process, "go_goroutines"))
		for _, child := range nodeChildren {
			add(n.Name+" "+child, n.children[child], countFromMetric(n.Process, "trivet_node_"+child+"_go_goroutines"))
		}
		workers, err := listChildren(n.children["modules"])
		if len(workers) == 0 {
			return errors.Join(err, fmt.Errorf("%s has no worker", n.Name))
		}
		oldest := slices.MinFunc(workers, func(a, b procfs.ProcStat) int { return cmp.Compare(a.Starttime, b.Starttime) })
		add(n.Name+" worker", oldest.PID, countFromMetric(n.Process, "trivet_node_modules_worker_goroutines"))
	}
	for _, u := range r.users {
		add("client "+u.name, u.process.PID(), countFromTrace(u.process))
	}
	return nil
}

func (s *subject) sample(ctx context.Context) error {
	proc, err := procfs.NewProc(s.pid)
	if err != nil {
		return &Violation{CheckProcesses, fmt.Sprintf("%s exited: %v", s.name, err)}
	}
	status, statusErr := proc.NewStatus()
	stat, statErr := proc.Stat()
	files, filesErr := proc.FileDescriptorsLen()
	values := map[resource]float64{
		memory: float64(status.RssAnon+status.VmSwap) / (1 << 20), descriptors: float64(files), threads: float64(stat.NumThreads),
	}
	values[goroutines], err = s.countGoroutines(ctx)
	if err := errors.Join(err, statusErr, statErr, filesErr); err != nil {
		return fmt.Errorf("sample %s: %w", s.name, err)
	}
	for res, value := range values {
		s.samples[res] = append(s.samples[res], value)
	}
	return nil
}

// judgeGrowth summarizes the samples. It also returns a Violation if any resource grew.
func judgeGrowth(subjects []*subject) (all []Growth, err error) {
	var grown []string
	for _, s := range subjects {
		for _, res := range resources {
			samples := s.samples[res]
			if len(samples) == 0 {
				continue
			}
			g := Growth{Process: s.name, Resource: res.name}
			for i := range g.Medians {
				third := slices.Sorted(slices.Values(samples[i*len(samples)/3 : (i+1)*len(samples)/3]))
				g.Medians[i] = third[len(third)/2]
			}
			g.Grew = g.Medians[2] > g.Medians[1]*(1+res.fraction)+res.slack
			if g.Grew {
				grown = append(grown, fmt.Sprintf("%s grew from %.4g to %.4g %s", s.name, g.Medians[1], g.Medians[2], res.name))
			}
			all = append(all, g)
		}
	}
	if len(grown) > 0 {
		err = &Violation{CheckGrowth, strings.Join(grown, "; ")}
	}
	return all, err
}

// printGrowth prints a row per process and a column per resource.
func printGrowth(w io.Writer, all []Growth) {
	if len(all) == 0 {
		return
	}
	var processes []string
	cells := map[[2]string]string{}
	for _, g := range all {
		processes = append(processes, g.Process)
		cells[[2]string{g.Process, g.Resource}] = fmt.Sprintf("%.3g / %.3g / %.3g", g.Medians[0], g.Medians[1], g.Medians[2])
	}
	table := tabwriter.NewWriter(w, 0, 0, 3, ' ', 0)
	fmt.Fprint(table, "\nmedian of each third")
	for _, res := range resources {
		fmt.Fprint(table, "\t", res.name)
	}
	for _, process := range slices.Compact(processes) {
		fmt.Fprint(table, "\n  ", process)
		for _, res := range resources {
			fmt.Fprint(table, "\t", cmp.Or(cells[[2]string{process, res.name}], "-"))
		}
	}
	fmt.Fprintln(table)
	_ = table.Flush()
}
