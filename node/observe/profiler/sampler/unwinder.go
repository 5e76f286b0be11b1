//go:build linux

package sampler

import (
	"context"
	"debug/buildinfo"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"go.opentelemetry.io/ebpf-profiler/interpreter/interpreterconfig"
	"go.opentelemetry.io/ebpf-profiler/libpf"
	"go.opentelemetry.io/ebpf-profiler/metrics"
	"go.opentelemetry.io/ebpf-profiler/process"
	"go.opentelemetry.io/ebpf-profiler/reporter"
	"go.opentelemetry.io/ebpf-profiler/reporter/samples"
	"go.opentelemetry.io/ebpf-profiler/support"
	"go.opentelemetry.io/ebpf-profiler/tracer"

	"trivet/internal/module/tracefs"
	"trivet/internal/timing/retry"
	"trivet/node/observe/pods/tasks"
	"trivet/node/observe/symbols"
)

const (
	// mapInterval is how often the library reads the kernel's lists of traces and processes.
	mapInterval = 200 * time.Millisecond
	// maxBuffered limits the frames that await the next report, at 8 bytes each.
	maxBuffered = 4 << 20
	// readTimeout limits the time to read one process.
	readTimeout = time.Minute
	// bufferedSamples is the size of the kernel's buffer, in samples of the largest size, 25 KB.
	// Usual samples take a twentieth of that.
	bufferedSamples = 640
	// firstMarker is above PID_MAX_LIMIT, so no process has it or a later number.
	firstMarker = 1<<22 + 1
)

// intervals implements [tracer.Intervals].
type intervals struct{}

func (intervals) MonitorInterval() time.Duration       { return mapInterval }
func (intervals) TracePollInterval() time.Duration     { return mapInterval }
func (intervals) PIDCleanupInterval() time.Duration    { return 10 * time.Second }
func (intervals) ExecutableUnloadDelay() time.Duration { return time.Minute }

// A trace is one unwound sample.
type trace struct {
	localPID uint32
	command  libpf.Comm
	frames   libpf.Frames // innermost first
}

// An unwinder adapts the OpenTelemetry profiler. It lasts as long as the process.
type unwinder struct {
	tracer *tracer.Tracer
	loader loader
	// entry is the program that unwinds a sample.
	entry *ebpf.Program
	// events lists the processes to read, and counters holds the library's metrics.
	events, counters *ebpf.Map
	// markers counts the calls of read, and lastSeen is the latest
	// marker that the library has looked for.
	markers  uint32
	lastSeen atomic.Uint32
	// begun counts the processes that the library has begun to read.
	begun    atomic.Uint64
	overruns uint64

	mu       sync.Mutex // guards the following fields
	traces   []trace
	buffered int
	files    map[libpf.FileID]nativeFile
}

func startUnwinder(ctx context.Context) (*unwinder, error) {
	if err := errors.Join(tracefs.Mount(), unwindGoExactly()); err != nil {
		return nil, err
	}
	u := &unwinder{files: make(map[libpf.FileID]nativeFile)}
	runtimes := interpreterconfig.AllInterpreters()
	// Labels are not reported, and package symbols names Go functions as it does for modules.
	runtimes.ThreadContext.Disabled, runtimes.Go.Labels.Disabled, runtimes.Go.Symbolization.Disabled = true, true, true
	// Otherwise the library loses the outer Ruby frames wherever one C function of Ruby calls another.
	runtimes.Ruby.SkipNativeResume = true
	cfg := &tracer.Config{
		TraceReporter: u, ExecutableReporter: u, ProcessMetaEnrichers: []process.MetaEnricher{u},
		Intervals: intervals{}, InterpretersConfig: runtimes, KernelVersionCheck: true,
		// The library uses this only to size its buffer, for one second.
		SamplesPerSecond: min(MaxHertz, max(bufferedSamples/runtime.NumCPU(), 1)),
	}
	if tasks.Nested() {
		cfg.PIDNamespaceTranslationMode = tracer.PIDNamespaceTranslationModeRecursive
	}
	// The library measures the kernel's stack with a program that runs at any thread's next system
	// call and has one place for its result. Two threads at once make it fail, or measure wrongly.
	err := onOneCPU(func() (err error) {
		u.tracer, err = tracer.NewTracer(ctx, cfg)
		return err
	})
	if err != nil {
		return nil, err
	}
	if err := u.loader.install(u.tracer); err != nil {
		return nil, err
	}
	u.tracer.StartPIDEventProcessor(ctx)
	raw := make(chan *libpf.EbpfTrace)
	if err := errors.Join(u.tracer.Enable(ctx, u), u.tracer.AttachSchedMonitor(), u.tracer.StartMapMonitors(ctx, raw)); err != nil {
		return nil, err
	}
	go func() {
		for t := range raw {
			if t != nil {
				u.tracer.HandleTrace(t)
			}
		}
	}()
	return u, nil
}

// Load implements [tracer.Probe]. It loads a second copy of the library's entry program,
// because the first is not exported.
func (u *unwinder) Load(_ context.Context, origins tracer.ProbeRegistrar, c *tracer.ProbeContext) error {
	const program, variable = "native_tracer_entry", "origin_id_sampling"
	origin, err := origins.Register(new(samples.TypeMetadata))
	if err != nil {
		return err
	}
	spec, err := c.CollectionSpecWith(nil, []string{program}, []string{variable})
	if err != nil {
		return err
	}
	if err := errors.Join(spec.Variables[variable].Set(origin), c.RewriteMaps(spec, nil)); err != nil {
		return err
	}
	loaded, err := ebpf.NewCollection(spec)
	if err != nil {
		return err
	}
	u.entry = loaded.Programs[program]

	// Only a program can ask for the library's maps.
	lookups := asm.Instructions{asm.LoadMapPtr(asm.R1, 0).WithReference("pid_events"), asm.LoadMapPtr(asm.R1, 0).WithReference("metrics")}
	err = c.RewriteMaps(&ebpf.CollectionSpec{Programs: map[string]*ebpf.ProgramSpec{"": {Instructions: lookups}}}, nil)
	u.events, _ = lookups[0].Map().(*ebpf.Map)
	u.counters, _ = lookups[1].Map().(*ebpf.Map)
	if err == nil && (u.events == nil || u.counters == nil) {
		err = errors.New("the library lacks a map")
	}
	return err
}

// Unload implements [tracer.Probe].
func (*unwinder) Unload() error { return nil }

// ReportExecutable implements [reporter.ExecutableReporter].
func (u *unwinder) ReportExecutable(e *reporter.ExecutableMetadata) {
	id := e.MappingFile.Value().FileID
	file := u.findFile(id)
	if e.Mapping == nil || slices.Contains(file.inodes, e.Mapping.Inode) {
		return
	}
	file.inodes, file.path = append(file.inodes, e.Mapping.Inode), e.Mapping.Path
	if r, err := e.Process.OpenMappingFile(e.Mapping); err == nil {
		file.build, _ = buildinfo.Read(r)
		r.Close()
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	u.files[id] = file
}

func (u *unwinder) findFile(id libpf.FileID) nativeFile {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.files[id]
}

// ReportTraceEvent implements [reporter.TraceReporter].
func (u *unwinder) ReportTraceEvent(t *libpf.Trace, meta *samples.TraceEventMeta) error {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.buffered += len(t.Frames)
	if u.buffered <= maxBuffered {
		u.traces = append(u.traces, trace{uint32(meta.PID), meta.Comm, t.Frames})
	}
	return nil
}

// takeTraces returns the traces since the previous call, and whether some were lost.
func (u *unwinder) takeTraces() (traces []trace, lost bool, err error) {
	select {
	case <-u.tracer.Done():
		return nil, false, errors.New("the unwinder has stopped; see the node's log")
	default:
	}
	var perCPU []uint64
	counter := uint32(slices.Index(support.MetricsTranslation, metrics.IDBPFRingbufOutputErr))
	if err := u.counters.Lookup(counter, &perCPU); err != nil {
		return nil, false, fmt.Errorf("count lost samples: %w", err)
	}
	var overruns uint64
	for _, n := range perCPU {
		overruns += n
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	traces, lost = u.traces, u.buffered > maxBuffered || overruns > u.overruns
	u.traces, u.buffered, u.overruns = nil, 0, overruns
	return traces, lost, nil
}

// EnrichMeta implements [process.MetaEnricher]. The library calls it for each new PID.
func (u *unwinder) EnrichMeta(dir string, _ *process.Meta) {
	u.begun.Add(1)
	var pid uint32
	if _, err := fmt.Sscanf(dir, "/proc/%d/", &pid); err == nil && pid >= firstMarker {
		u.lastSeen.Store(pid)
	}
}

// read makes the library read the mappings and the unwind tables of processes, and waits
// until it has. It must not be called concurrently.
//
// The library has no call for either. But it reads the processes that the kernel lists in a
// map, one at a time, so a marker that is listed after them is looked for when they are done.
func (u *unwinder) read(ctx context.Context, localPIDs []uint32) error {
	marker := firstMarker + u.markers
	u.markers++
	for _, batch := range [][]uint32{localPIDs, {marker}} {
		keys := make([]uint64, len(batch))
		for i, pid := range batch {
			keys[i] = uint64(pid)<<32 | uint64(symbols.FindThread(int(pid)))
			if err := u.events.Put(keys[i], true); err != nil {
				return fmt.Errorf("list process %d: %w", pid, err)
			}
		}
		for _, key := range keys {
			if err := u.await(ctx, func() bool { return u.events.Lookup(key, new(bool)) != nil }); err != nil {
				return err
			}
		}
	}
	return u.await(ctx, func() bool { return u.lastSeen.Load() == marker })
}

// await polls done until it returns true. It fails if the library makes no progress for readTimeout.
func (u *unwinder) await(ctx context.Context, done func() bool) error {
	for begun, since := u.begun.Load(), time.Now(); !done(); {
		if n := u.begun.Load(); n != begun {
			begun, since = n, time.Now()
		}
		if time.Since(since) > readTimeout {
			return fmt.Errorf("reading a program took more than %s", readTimeout)
		}
		if retry.Sleep(ctx, mapInterval/8) != nil {
			return context.Cause(ctx)
		}
	}
	return nil
}
