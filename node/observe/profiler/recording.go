//go:build linux

package profiler

import (
	"encoding/binary"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/durationpb"

	"trivet/internal/errs"
	"trivet/internal/rows/stackprof"
	"trivet/node/observe/pods"
	"trivet/node/observe/profiler/sampler"
	"trivet/node/workload/containerd"
	profilev1 "trivet/proto/trivet/profile/v1"
)

const (
	maxDuration = 5 * time.Minute
	// maxProcesses limits the processes of one recording that are unwound at a time.
	maxProcesses = 1024
	// maxBytes limits the estimated memory of a response, of which each entry takes entryBytes
	// besides its text and its stack.
	maxBytes, entryBytes = 12 << 20, 256
	// discoveryTime is how long a recording looks for busy processes before it begins.
	discoveryTime = 400 * time.Millisecond
	// prepareTimeout limits the wait for the worker to read the busy processes.
	prepareTimeout = 15 * time.Second
	// preparePoll replaces pollInterval until a recording has begun.
	preparePoll = 100 * time.Millisecond
	// sampleLag is the longest expected time that a sample spends in the kernel's buffer.
	sampleLag = time.Second
	// maxWarnings limits the warnings of a response.
	maxWarnings = 16
	// A runtime counts as unread if more than minUnread samples of a pod are, and more than
	// one in unreadShare. Fewer occur whenever a JIT compiler has just mapped new code.
	minUnread, unreadShare = 4, 4
)

func validate(req *profilev1.RecordRequest) error {
	inWorkload := req.GetNamespace()+req.GetWorkload()+req.GetPod() != ""
	switch d := req.GetDuration().AsDuration(); {
	case d < time.Second || d > maxDuration:
		return errs.Errorf(codes.InvalidArgument, "the duration must be between 1s and %s", maxDuration)
	case inWorkload && (req.GetNamespace() == "" || req.GetWorkload() == "" || req.GetPid() != 0):
		return errs.Errorf(codes.InvalidArgument, "select either a namespace and a workload, or a process")
	}
	return nil
}

type phase int

const (
	// discovering notes which processes are busy.
	discovering phase = iota
	// preparing waits until the worker has read the processes that were known by then.
	preparing
	sampling
	complete
)

// A recording is the state of one request.
type recording struct {
	req  *profilev1.RecordRequest
	find func(pids []uint32, age time.Duration) map[uint32]pods.Process
	// done is closed when the recording no longer changes.
	done chan struct{}
	err  error

	phase   phase
	elapsed time.Duration // in this phase
	// processes is the recording's part of [sampler.Request.Processes]. Sampling begins
	// when the processes in awaited are ready or gone.
	processes map[uint32]uint32
	awaited   []uint32

	resp           *profilev1.RecordResponse
	frames         map[string]uint32
	samples        map[site]*profilev1.Sample
	pods, warnings map[string]bool
	runtimes       map[podRuntime]sampleCounts
	bytes          int
}

type podRuntime struct {
	sampler.Runtime
	pod string
}

type sampleCounts struct{ all, unread uint32 }

type site struct {
	containerd.Names
	command, stacks string
}

func newRecording(
	req *profilev1.RecordRequest, find func([]uint32, time.Duration) map[uint32]pods.Process, running []pods.Process,
) *recording {
	r := &recording{
		req: req, find: find, done: make(chan struct{}), processes: make(map[uint32]uint32),
		resp: new(profilev1.RecordResponse), frames: make(map[string]uint32), samples: make(map[site]*profilev1.Sample),
		pods: make(map[string]bool), warnings: make(map[string]bool), runtimes: make(map[podRuntime]sampleCounts),
	}
	// Most programs of a whole node are idle, and not worth the memory of their unwind tables.
	if wholeNode := req.GetWorkload() == "" && req.GetPid() == 0; !wholeNode {
		for _, p := range running {
			r.track(p)
		}
	}
	return r
}

func (r *recording) selects(p pods.Process) bool {
	switch req := r.req; {
	case p.LocalPID == 0:
		return false // the node runs in a container, and the process outside
	case req.GetPid() != 0:
		return p.LocalPID == req.GetPid()
	case req.GetWorkload() != "":
		return p.Namespace == req.GetNamespace() && p.Workload == req.GetWorkload() && (req.GetPod() == "" || p.Pod == req.GetPod())
	}
	return !p.Foreign
}

// track keeps r.processes up to date.
func (r *recording) track(p pods.Process) {
	if !p.Running || !r.selects(p) {
		delete(r.processes, p.PID)
		return
	}
	if r.req.GetWorkload() != "" {
		r.pods[p.Pod] = true
	}
	if _, known := r.processes[p.PID]; !known && len(r.processes) == maxProcesses {
		r.warn("only %d processes are unwound at a time", maxProcesses)
		return
	}
	r.processes[p.PID] = p.LocalPID
}

func (r *recording) warn(format string, args ...any) {
	if len(r.warnings) < maxWarnings {
		r.warnings[strings.ToValidUTF8(fmt.Sprintf(format, args...), "?")] = true
	}
}

// nextPoll returns the time after which r wants the next report.
func (r *recording) nextPoll() time.Duration {
	if r.phase < sampling {
		return preparePoll
	}
	return r.req.GetDuration().AsDuration() - r.elapsed
}

// add takes the selected samples of a report and advances the phase.
func (r *recording) add(report *sampler.Report) {
	pids := slices.Collect(maps.Keys(r.processes))
	for _, s := range report.Samples {
		pids = append(pids, s.PID)
	}
	found := r.find(pids, report.Elapsed+sampleLag)
	if r.phase == sampling {
		r.addSamples(report, found)
	}
	var ended time.Duration // how long ago, for a single process
	for _, p := range found {
		if r.selects(p) {
			ended = p.Ended
		}
		r.track(p)
	}
	if report.Hertz > 0 {
		r.elapsed += report.Elapsed
	}
	r.awaited = slices.DeleteFunc(r.awaited, func(pid uint32) bool {
		_, ready := report.Ready[pid]
		return ready || r.processes[pid] == 0
	})
	r.advancePhase(ended)
}

// advancePhase begins the next phase if the current one is over. ended is how long ago the process ended,
// if a single one is recorded.
func (r *recording) advancePhase(ended time.Duration) {
	switch {
	case r.req.GetPid() != 0 && len(r.processes) == 0:
		r.stopEarly(ended)
	case r.phase == discovering && r.elapsed >= discoveryTime:
		r.phase, r.awaited = preparing, slices.Collect(maps.Keys(r.processes))
	case r.phase == preparing && len(r.awaited) == 0:
		r.phase, r.elapsed = sampling, 0
	case r.phase == preparing && r.elapsed >= prepareTimeout:
		r.warn("sampling began before all programs had been read; a second profile may have more stacks")
		r.phase, r.elapsed = sampling, 0
	case r.phase == sampling && r.elapsed >= r.req.GetDuration().AsDuration():
		r.phase = complete
		if len(r.pods) > 0 && len(r.processes) == 0 {
			r.warn("the processes of the workload ended during the profile")
		}
	}
}

// stopEarly completes the recording of a process that ended some time ago.
func (r *recording) stopEarly(ago time.Duration) {
	if r.phase == sampling {
		r.elapsed = max(r.elapsed-ago, 0)
	} else {
		r.elapsed = 0
	}
	if r.elapsed > 0 {
		r.warn("process %d ended after %.1fs, and so did the profile", r.req.GetPid(), r.elapsed.Seconds())
	}
	r.phase = complete
}

func (r *recording) addSamples(report *sampler.Report, found map[uint32]pods.Process) {
	if report.Lost {
		r.warn("the node could not keep up and lost samples, which may include yours")
	}
	for _, s := range report.Samples {
		p := found[s.PID]
		if !r.selects(p) {
			continue
		}
		if problem := report.Ready[s.PID]; problem != "" {
			r.warn("a process of %q has no stacks: %s", s.Command, problem)
		}
		if key := (podRuntime{s.Runtime, p.Pod}); key.Name != "" && r.bytes <= maxBytes {
			counts := r.runtimes[key]
			counts.all += s.Count
			if s.Unread {
				counts.unread += s.Count
			}
			r.runtimes[key] = counts
		}
		r.findSample(p.Names, s, report.Frames).Count += s.Count
	}
}

// findSample returns the entry of the response that counts s.
func (r *recording) findSample(names containerd.Names, s sampler.Sample, frames []string) *profilev1.Sample {
	if r.bytes > maxBytes {
		// Entries that exist would still grow, and look hotter than they are.
		r.warn("the profile is too large, so its later samples have no stacks; record for a shorter time")
		names, s, frames = containerd.Names{}, sampler.Sample{User: []uint32{0}}, []string{stackprof.FrameNoStack}
	}
	user, kernel := r.intern(s.User, frames), r.intern(s.Kernel, frames)
	stacks := binary.AppendUvarint(nil, uint64(len(user)))
	for _, id := range slices.Concat(user, kernel) {
		stacks = binary.AppendUvarint(stacks, uint64(id))
	}
	key := site{names, strings.ToValidUTF8(s.Command, "?"), string(stacks)}
	if r.samples[key] == nil {
		r.samples[key] = &profilev1.Sample{
			Namespace: names.Namespace, Workload: names.Workload, Pod: names.Pod, Container: names.Container, Command: key.command,
			UserStack: user, KernelStack: kernel, Caller: s.Caller,
		}
		r.resp.Samples = append(r.resp.Samples, r.samples[key])
		r.bytes += entryBytes + 4*(len(user)+len(kernel)) + len(stacks) + len(names.Namespace+names.Workload+names.Pod+names.Container)
	}
	return r.samples[key]
}

// intern converts indexes into frames to indexes into the frames of the response.
func (r *recording) intern(stack []uint32, frames []string) []uint32 {
	ids := make([]uint32, len(stack))
	for i, at := range stack {
		name := frames[at]
		id, known := r.frames[name]
		if !known {
			id = uint32(len(r.resp.Frames))
			r.frames[name], r.resp.Frames = id, append(r.resp.Frames, strings.ToValidUTF8(name, "?"))
			r.bytes += entryBytes + len(name)
		}
		ids[i] = id
	}
	return ids
}

func (r *recording) result() *profilev1.RecordResponse {
	for key, counts := range r.runtimes {
		if counts.unread > max(minUnread, counts.all/unreadShare) {
			place := "outside pods"
			if key.pod != "" {
				place = "in pod " + key.pod
			}
			r.warn("the %s functions %s could not be read: %s", key.Name, place, key.Reason)
		}
	}
	r.resp.Duration = durationpb.New(r.elapsed)
	r.resp.Pods, r.resp.Warnings = slices.Sorted(maps.Keys(r.pods)), slices.Sorted(maps.Keys(r.warnings))
	return r.resp
}
