//go:build linux

package profiler

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"os/exec"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/procfs"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/internal/actor"
	"trivet/internal/errs"
	"trivet/internal/sys/spawn"
	"trivet/internal/timing/retry"
	"trivet/node/observe/pods"
	"trivet/node/observe/profiler/sampler"
	profilev1 "trivet/proto/trivet/profile/v1"
)

const (
	// pollInterval is the longest time between two requests to the worker. A new process
	// goes without stacks for about twice as long.
	pollInterval = 500 * time.Millisecond
	// keepWarm is how long an unused worker keeps the unwind tables that it has built.
	keepWarm = 2 * time.Minute
)

// The states of the actor.
const (
	stateStopped  actor.State = "stopped"
	stateSampling actor.State = "sampling"
	stateWarm     actor.State = "warm"
)

var errKeepsFailing = errors.New("it keeps hitting an internal error, which `trivet doctor` describes")

// Config configures a [Profiler].
type Config struct {
	// Command returns an unstarted command that calls [sampler.Run] with file descriptor 3.
	Command func() *exec.Cmd
	Pods    *pods.Resolver
	Actors  actor.Parent
	Logger  *slog.Logger
}

// A Profiler records profiles. It is safe for concurrent use.
type Profiler struct {
	cfg      Config
	spawner  *spawn.Spawner
	actor    actor.Ref[message]
	keepWarm time.Duration

	mu         sync.Mutex
	recordings map[*recording]bool // guarded by mu, as are their contents
}

// New returns a Profiler, which the caller must close. name is that of its actor. It starts no
// process yet.
func New(name string, cfg Config) (*Profiler, error) {
	p := &Profiler{cfg: cfg, spawner: spawn.New(), keepWarm: keepWarm, recordings: make(map[*recording]bool)}
	var err error
	p.actor, err = actor.Spawn(cfg.Actors, actor.Spec[message]{
		Name: name, Kind: "profiler", New: func() actor.Behavior[message] { return &owner{Profiler: p} },
		Restart:  actor.RestartPolicy{OnExceed: actor.Quarantine},
		Fallback: func(context.Context) { p.failAll(errKeepsFailing) },
	})
	if err != nil {
		p.spawner.Close()
		return nil, fmt.Errorf("start profiler: %w", err)
	}
	return p, nil
}

// Close stops the worker and fails the calls in progress.
func (p *Profiler) Close() {
	_ = p.actor.Stop(context.Background()) // fails only if the context ends
	p.spawner.Close()
}

// Record implements the method of the Profiler service, except for access control. Errors
// with the code Unavailable may tell of any process on the node.
func (p *Profiler) Record(ctx context.Context, req *profilev1.RecordRequest) (*profilev1.RecordResponse, error) {
	if err := validate(req); err != nil {
		return nil, err
	}
	processes, err := p.cfg.Pods.OpenProcesses()
	if err != nil {
		return nil, errs.Errorf(codes.Unavailable, "list processes: %w", err)
	}
	defer processes.Close()
	running, incomplete := processes.List()
	thread := req.GetPid()
	if pid := findProcess(thread); pid != thread {
		req = proto.CloneOf(req)
		req.Pid = pid
	}
	r := newRecording(req, func(pids []uint32, age time.Duration) map[uint32]pods.Process {
		found := processes.Find(pids, age)
		markZombie(found, req.GetPid())
		return found
	}, running)
	switch {
	case incomplete != nil && req.GetWorkload() != "" && len(r.processes) == 0:
		return nil, errs.Errorf(codes.Unavailable, "find the pods of processes: %w", incomplete)
	case req.GetPid() != 0 && len(r.processes) == 0:
		return nil, errs.Errorf(codes.NotFound, "process %d not found", req.GetPid())
	case req.GetPid() != thread:
		r.warn("%d is a thread, so the profile covers all of its process, %d", thread, req.GetPid())
	}
	p.mu.Lock()
	p.recordings[r] = true
	p.mu.Unlock()
	defer p.finish(r, nil)
	// A full mailbox has such a message already.
	if err := p.actor.Offer(message{kind: recordingAdded}); errors.Is(err, actor.ErrQuarantined) {
		p.finish(r, errKeepsFailing)
	}
	select {
	case <-r.done:
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	case <-p.actor.Done():
		return nil, errs.Errorf(codes.Unavailable, "the profiler has stopped")
	}
	if r.err != nil {
		return nil, errs.Errorf(codes.Unavailable, "the profiler failed: %w", r.err)
	}
	if r.elapsed == 0 {
		return nil, errs.Errorf(codes.NotFound, "process %d ended before sampling began", req.GetPid()).
			WithHint("the profiler needs a few seconds to start, and then stays ready for %s; try again", p.keepWarm)
	}
	return r.result(), nil
}

// markZombie marks the process with the given local ID as ended if it only waits to be reaped. An ID of 0
// selects no process.
func markZombie(found map[uint32]pods.Process, localPID uint32) {
	for pid, p := range found {
		if p.Running && localPID != 0 && p.LocalPID == localPID && isZombie(p.LocalPID) {
			p.Running = false
			found[pid] = p
		}
	}
}

// isZombie reports whether all threads of a process have exited, but it has not been reaped.
func isZombie(pid uint32) bool {
	status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	return bytes.Contains(status, []byte("\nState:\tZ")) && bytes.Contains(status, []byte("\nThreads:\t1\n"))
}

// findProcess returns the ID of the process that a thread belongs to, or else id.
func findProcess(id uint32) uint32 {
	thread, err := procfs.NewProc(int(id))
	if err != nil {
		return id
	}
	status, err := thread.NewStatus()
	if err != nil {
		return id
	}
	return uint32(status.TGID)
}

// finish ends r, unless it has ended.
func (p *Profiler) finish(r *recording, err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.finishLocked(r, err)
}

func (p *Profiler) finishLocked(r *recording, err error) {
	if p.recordings[r] {
		delete(p.recordings, r)
		r.err = err
		close(r.done)
	}
}

func (p *Profiler) failAll(err error) {
	for _, r := range p.list() {
		p.finish(r, err)
	}
}

func (p *Profiler) list() []*recording {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Collect(maps.Keys(p.recordings))
}

// plan returns the next request to the worker, which is empty once all recordings have
// ended, and the time until it is due.
func (p *Profiler) plan() (req sampler.Request, wait time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	req.Processes, wait = make(map[uint32]uint32), pollInterval
	for r := range p.recordings {
		req.Hertz = sampler.MaxHertz
		maps.Copy(req.Processes, r.processes)
		wait = min(wait, r.nextPoll())
	}
	return req, wait
}

func (p *Profiler) deliver(report *sampler.Report) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for r := range p.recordings {
		r.add(report)
		if r.phase == complete {
			p.finishLocked(r, nil)
		}
	}
}

type messageKind int

const (
	recordingAdded messageKind = iota
	samplingEnded
	warmthExpired
	workerStopped
)

type message struct {
	kind messageKind
	// round is the number of times that sampling had begun when a timer was set.
	round int
}

// An owner is the actor of a Profiler. At most one of its goroutines runs at a time.
type owner struct {
	*Profiler
	state actor.State
	round int
	// stopping is set while a goroutine stops the warm worker.
	stopping bool
	// worker belongs to the goroutine while there is one.
	worker *worker
}

// Start resumes the recordings that an earlier incarnation left.
func (o *owner) Start(c *actor.Ctx[message]) error {
	c.Defer(o.stopWorker)
	o.chooseState(c)
	return nil
}

// Handle starts the goroutine that the message calls for, if none runs.
func (o *owner) Handle(c *actor.Ctx[message], m message) error {
	idle := o.state != stateSampling && !o.stopping
	switch {
	case m.kind == samplingEnded, m.kind == workerStopped, m.kind == recordingAdded && idle:
		o.chooseState(c)
	case m.kind == warmthExpired && m.round == o.round && idle:
		o.stopping = true
		c.Go("stop", func(context.Context) message {
			o.stopWorker()
			return message{kind: workerStopped}
		})
	}
	return nil
}

// Stop has nothing left to release.
func (*owner) Stop(*actor.Ctx[message], actor.Reason) {}

// chooseState chooses the next state when no goroutine runs.
func (o *owner) chooseState(c *actor.Ctx[message]) {
	o.stopping = false
	switch {
	case len(o.list()) > 0:
		o.state = stateSampling
		o.round++
		c.GoUntilStopped("sample", func(ctx context.Context) message {
			o.sample(ctx)
			return message{kind: samplingEnded}
		})
	case o.worker != nil:
		o.state = stateWarm
		c.After(o.keepWarm, message{kind: warmthExpired, round: o.round})
	default:
		o.state = stateStopped
	}
	c.SetState(o.state)
}

// sample serves the recordings until none is left.
func (o *owner) sample(ctx context.Context) {
	if o.worker != nil && o.worker.hasExited() {
		o.stopWorker() // it died while warm, which no recording has to know
	}
	var err error
	for more := true; more && err == nil; {
		more, err = o.poll(ctx)
	}
	if err == nil {
		return
	}
	if ctx.Err() == nil {
		o.cfg.Logger.Error("profiler failed", "err", err)
	}
	o.failAll(err)
	o.stopWorker()
}

// poll makes one request to the worker, and waits until the next is due, if there is one.
func (o *owner) poll(ctx context.Context) (more bool, err error) {
	ctx, end := actor.Step(ctx, "collect samples")
	defer end()
	if o.worker == nil {
		o.worker, err = startWorker(o.spawner, o.cfg.Command(), o.cfg.Logger)
		if err != nil {
			return false, err
		}
	}
	req, _ := o.plan()
	report, err := o.worker.call(ctx, req)
	if err != nil || req.Hertz == 0 {
		return false, err
	}
	o.deliver(report)
	if next, wait := o.plan(); next.Hertz > 0 && retry.Sleep(ctx, wait) != nil {
		return false, context.Cause(ctx)
	}
	return true, nil
}

func (o *owner) stopWorker() {
	if o.worker != nil {
		o.worker.stop()
		o.worker = nil
	}
}
