//go:build linux

package chaos

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"iter"
	"math/rand/v2"
	"os"
	"slices"
	"sync"
	"time"

	"trivet/dev/launch"
	"trivet/internal/timing/retry"
	"trivet/test/chaos/planted"
	"trivet/test/kit/netsim"
)

// awaitTimeout is the default bound of a wait. It is far below the 10 minutes after which
// a node gives up its intercepts, which would hide a missed update.
const awaitTimeout = 90 * time.Second

// A run is the processes under test and the model of their desired state. Background
// goroutines use only the routes, the event counter, the fields that mu guards, count and abort.
type run struct {
	Options
	// rootless puts the servers on the loopback interface and on the disk of Dir.
	rootless bool
	// hasBPF is set if the nodes steal with eBPF and run modules.
	hasBPF bool
	// freezesDisks is set if a fault of this run freezes a node's disk.
	freezesDisks bool
	// summary receives the line that announces each fault, even if Brief is set.
	summary io.Writer
	start   time.Time
	// stepStart is when the current fault began, and rnd makes its choices.
	stepStart time.Time
	rnd       *rand.Rand

	// background ends with the faults. The cause given to abort becomes their outcome.
	background context.Context
	abort      context.CancelCauseFunc
	wg         sync.WaitGroup
	cleanups   []func() error

	cluster *launch.Cluster
	net     *netsim.Network
	hosts   []*netsim.Host
	callers *netsim.Host   // the origin of the load
	servers []*server      // the current members
	started []*server      // also former members; guarded by mu
	serials map[string]int // by name prefix

	denials
	raftClients
	installation
	siege
	striking
	attackers attackNetwork

	mu     sync.Mutex
	result Result // Counts and requests are guarded by mu
}

type (
	// An action is part of a step.
	action = func(context.Context) error
	// A method is an action of a run that does not exist yet.
	method = func(*run, context.Context) error
)

// Execute performs a run. Violations are reported in the result; an error means that the
// run could not be completed. The result is nil only if the run never started.
func Execute(ctx context.Context, o Options) (*Result, error) {
	if err := o.validate(); err != nil {
		return nil, err
	}
	if o.Plant != "" {
		dir, err := os.MkdirTemp("", "trivet-planted-")
		if err != nil {
			return nil, err
		}
		defer os.RemoveAll(dir)
		o.Exe, err = planted.Build(ctx, dir, "trivet")
		if err != nil {
			return nil, err
		}
	}
	unsupported := o.Suite.CheckSupported()
	kinds, skipped, err := o.selectFaults(unsupported)
	if err != nil {
		return nil, err
	}
	temporary := o.Dir == ""
	if err := o.setDefaults(); err != nil {
		return nil, err
	}
	var res *Result
	if o.Suite == Strike {
		res, err = executeCampaign(ctx, o, kinds, unsupported != nil)
	} else {
		r := newRun(o, unsupported != nil)
		r.result.Skipped = skipped
		r.freezesDisks = slices.ContainsFunc(kinds, func(k faultKind) bool { return k.freezesDisk })
		res, err = &r.result, r.execute(ctx, func(ctx context.Context) error { return r.injectFaults(ctx, kinds) })
	}
	if err == nil && temporary && res.Passed() {
		err = os.RemoveAll(o.Dir)
	}
	return res, err
}

func newRun(o Options, rootless bool) *run {
	return &run{
		Options: o, rootless: rootless, start: time.Now(), serials: map[string]int{},
		cluster: &launch.Cluster{Exe: o.Exe, Dir: o.Dir, Defaults: o.Suite.server},
		result:  Result{Start: time.Now(), Seed: o.Seed, Dir: o.Dir, Step: "start", Counts: map[string]int{}},
	}
}

// execute performs the run, cleans up and saves the result.
func (r *run) execute(ctx context.Context, injectFaults action) error {
	err := r.perform(ctx, injectFaults)
	for _, cleanup := range slices.Backward(r.cleanups) {
		err = errors.Join(err, cleanup())
	}
	if err := errors.Join(err, r.saveJSON("result.json", &r.result)); err != nil {
		return fmt.Errorf("seed %d, directory %s: %w", r.Seed, r.Dir, err)
	}
	return nil
}

func (r *run) perform(ctx context.Context, injectFaults action) error {
	log, err := os.Create(r.cluster.Path("run.log"))
	if err != nil {
		return err
	}
	r.onClose(log.Close)
	r.summary = io.MultiWriter(log, r.Progress)
	r.Progress = r.summary
	if r.Brief {
		r.Progress = log
	}
	r.announce("starting %d servers and their load (seed %d, logs in %s)", numServers, r.Seed, r.Dir)

	r.background, r.abort = context.WithCancelCause(ctx)
	err = sequence(r.background, r.startCluster, r.bind(r.Suite.start), injectFaults)
	err = cmp.Or(context.Cause(r.background), err)
	r.result.Elapsed = time.Since(r.start)
	r.announce("stopping the load and checking the results")
	r.abort(nil)
	r.wg.Wait()

	err = r.result.record(err)
	faultsBegan := !r.stepStart.IsZero()
	if err == nil && faultsBegan && r.Suite.finish != nil {
		err = r.result.record(r.Suite.finish(r, ctx))
	}
	if err == nil {
		err = r.result.record(r.checkUnplanted())
	}
	if err == nil && r.result.Passed() {
		err = r.result.record(r.result.checkCoverage(r.Suite.required))
	}
	slices.SortStableFunc(r.result.Violations, func(a, b *Violation) int { return rank(a.Check) - rank(b.Check) })
	return err
}

// schedule numbers the faults of a run from 1: each main fault at the leader and at a follower, in
// random order, and then endless random permutations of kinds, which begin with the others.
func schedule(seed uint64, kinds []faultKind) iter.Seq2[int, faultKind] {
	return func(yield func(int, faultKind) bool) {
		mains, others := splitFaults(kinds)
		rnd, rounds := rand.New(rand.NewPCG(seed, 0)), [][]faultKind{mains, others, kinds}
		for n, round := 1, 0; ; round = min(round+1, len(rounds)-1) {
			for _, i := range rnd.Perm(len(rounds[round])) {
				if !yield(n, rounds[round][i]) {
					return
				}
				n++
			}
		}
	}
}

// splitFaults returns the main faults and the others. A main fault of one server comes twice, aimed at the leader and at a follower.
func splitFaults(kinds []faultKind) (mains, others []faultKind) {
	for _, k := range kinds {
		if !k.main {
			others = append(others, k)
			continue
		}
		if k.aim == atAll {
			mains = append(mains, k)
			continue
		}
		for _, k.aim = range []aim{atLeader, atFollower} {
			mains = append(mains, k)
		}
	}
	return mains, others
}

// countRequired returns the number of steps before which a run does not end.
func (r *run) countRequired(kinds []faultKind) int {
	mains, others := splitFaults(kinds)
	if len(mains) > 0 && len(r.Faults) == 0 {
		return len(mains)
	}
	return max(len(mains)+len(others), r.Suite.minSteps)
}

func (r *run) injectFaults(ctx context.Context, kinds []faultKind) error {
	for n, k := range schedule(r.Seed, kinds) {
		if n > r.countRequired(kinds) && time.Since(r.start) >= r.Duration {
			break
		}
		// Each step has its own generator, so that timing in one does not change the next.
		r.stepStart, r.rnd = time.Now(), rand.New(rand.NewPCG(r.Seed, uint64(n)))
		r.result.Step = fmt.Sprintf("#%d %s", n, k.name)
		if err := r.runStep(ctx, n, k); err != nil {
			return toViolation(err)
		}
	}
	return nil
}

// toViolation blames the fault itself, unless err names a more specific check.
func toViolation(err error) *Violation {
	violation := &Violation{CheckFault, err.Error()}
	errors.As(err, &violation)
	return violation
}

func (r *run) runStep(ctx context.Context, n int, k faultKind) error {
	inject := func(ctx context.Context) error {
		next := Step{Number: n, Kind: k.name, About: k.name}
		if k.about != "" {
			if err := r.takeAim(ctx, k, &next); err != nil {
				return err
			}
		}
		r.announce("%-4s %s", next.label(), next.About)
		r.stepStart = time.Now()
		next.Start = r.stepStart
		r.result.Steps = append(r.result.Steps, next)
		step := r.currentStep()
		if err := r.inject(ctx, k); err != nil {
			return err
		}
		step.Repaired = time.Now()
		err := r.Suite.recover(r, ctx)
		step.Recovery = time.Since(step.Repaired)
		return err
	}
	perform := inject
	if k.main {
		perform = func(ctx context.Context) error { return r.duringRollout(ctx, inject) }
	}
	return sequence(ctx, perform, pause(r.between(r.Suite.minPause, r.Suite.maxPause)))
}

func (r *run) currentStep() *Step { return &r.result.Steps[len(r.result.Steps)-1] }

// inject runs a fault. If it allows that, a server is dead meanwhile one time in three.
func (r *run) inject(ctx context.Context, k faultKind) error {
	if !k.overlaps || r.rnd.IntN(3) > 0 {
		return k.run(r, ctx)
	}
	s := r.pickBusyServer(ctx)
	// The repair must not depend on the server's return.
	return sequence(ctx, apply(r.killServer, s), r.bind(k.run), r.awaitModel, apply(r.startServer, s))
}

// sequence runs actions until one fails.
func sequence(ctx context.Context, actions ...action) error {
	for _, a := range actions {
		if err := a(ctx); err != nil {
			return err
		}
	}
	return nil
}

// steps returns an action that calls sequence.
func steps(actions ...action) action {
	return func(ctx context.Context) error { return sequence(ctx, actions...) }
}

// apply returns an action that calls f for each target.
func apply[T any](f func(T) error, targets ...T) action {
	return func(context.Context) (err error) {
		for _, target := range targets {
			err = errors.Join(err, f(target))
		}
		return err
	}
}

func pause(d time.Duration) action {
	return func(ctx context.Context) error { return retry.Sleep(ctx, d) }
}

func (r *run) bind(m method) action {
	return func(ctx context.Context) error { return m(r, ctx) }
}

func (r *run) onClose(cleanup func() error) { r.cleanups = append(r.cleanups, cleanup) }

// repeat calls f in the background, with pauses, until the run ends.
func (r *run) repeat(pause time.Duration, f func(context.Context)) {
	r.wg.Go(func() {
		for retry.Sleep(r.background, pause/2+rand.N(pause)) == nil {
			f(r.background)
		}
	})
}

// within returns an action that polls until probe succeeds, and violates check if that
// takes longer than limit. A probe ends the wait by returning a Violation.
func (r *run) within(limit time.Duration, check Check, probe action) action {
	return func(ctx context.Context) error { return r.pollWithin(ctx, limit, check, probe) }
}

func (r *run) pollWithin(ctx context.Context, limit time.Duration, check Check, probe action) error {
	backoff := r.Suite.poll
	for start := time.Now(); ; {
		err := probe(ctx)
		if err == nil {
			r.count(string(check), 1)
			if waited := time.Since(start); waited > 5*time.Second {
				r.logf("  waited %s for %s", waited.Round(time.Second), check)
			}
			return nil
		}
		if errors.As(err, new(*Violation)) {
			return err
		}
		if time.Since(start) > limit {
			return &Violation{check, fmt.Sprintf("after %s: %v", limit, err)}
		}
		if err := errors.Join(r.checkProcesses(), backoff.Wait(ctx)); err != nil {
			return err
		}
	}
}

func (r *run) eventually(check Check, probe action) action {
	return r.within(cmp.Or(r.Suite.timeout, awaitTimeout), check, probe)
}

func (r *run) await(ctx context.Context, check Check, probe action) error {
	return r.eventually(check, probe)(ctx)
}

func (r *run) count(key string, n int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.result.Counts[key] += n
}

func (r *run) announce(format string, args ...any) { printTimed(r.summary, format, args...) }

func (r *run) logf(format string, args ...any) { printTimed(r.Progress, format, args...) }

const timeOfDay = "15:04:05.000"

// printTimed prints the time of day, for comparison with the logs of the processes.
func printTimed(w io.Writer, format string, args ...any) {
	fmt.Fprintf(w, "%s %s\n", time.Now().Format(timeOfDay), fmt.Sprintf(format, args...))
}

func (r *run) saveJSON(name string, v any) error {
	raw, err := json.Marshal(v)
	if err != nil {
		return err
	}
	return os.WriteFile(r.cluster.Path(name), raw, 0o600)
}

// newName returns prefix-1, then prefix-2, and so on.
func (r *run) newName(prefix string) string {
	r.serials[prefix]++
	return fmt.Sprint(prefix, "-", r.serials[prefix])
}

func pick[T any](r *run, choices ...T) T { return choices[r.rnd.IntN(len(choices))] }

// between returns a random number of milliseconds in [from, to].
func (r *run) between(from, to time.Duration) time.Duration {
	return (from + time.Duration(r.rnd.Int64N(int64(to-from)+1))).Truncate(time.Millisecond)
}
