//go:build linux

package instance

import (
	"cmp"
	"context"
	"errors"
	"io"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
	"trivet/node/module/ebpf"
	"trivet/node/module/row"
	"trivet/node/module/wasm"
	"trivet/rowset"
)

const (
	// flushInterval is the longest that an event is buffered, unless the node is
	// overloaded.
	flushInterval = 100 * time.Millisecond
	// tickInterval is the time between calls to the guest's trivet_tick.
	tickInterval = time.Second
	// mapCheckInterval is the time between searches for full maps.
	mapCheckInterval = 10 * time.Second
	// The instance stops after maxFailures conversion errors within failureWindow.
	maxFailures, failureWindow = 10, time.Minute
)

// Config configures an [Instance].
type Config struct {
	Bundle *modbundle.Bundle
	Loader *ebpf.Loader
	// Sink receives rows with the Schema of a table, given by its index in
	// [modbundle.Manifest.Split]. It must not retain the data. Calls are serialized.
	Sink func(table int, rows rowset.Block)
	// Flushed, if set, is called on the same goroutine as Sink whenever Sink has
	// received exactly the rows of the events counted as processed.
	Flushed func(Counters)
	// Log receives the guest's log lines and conversion errors.
	Log func(line string)
	// Failed, if set, receives each conversion error, on the same goroutine as Sink.
	Failed func(error)
	// Warn, if set, receives each distinct degradation once, such as a skipped program
	// or a full map. It may be called before Start or Check returns.
	Warn func(message string)
	// Symbols resolves stacks on the same goroutine as Sink. Without it, they are NULL.
	Symbols row.Symbols
	// Events, if set, receives the encoded calls of the guest for [Replay], on the same goroutine as Sink.
	Events io.Writer
	// Includes, if set, selects the events that reach the guest. It may block. With Strict, a
	// guest whose events name no process is refused, and otherwise it gets all.
	Includes func(ebpf.Subject) bool
	Strict   bool
	// Routes, if set, is for the decoder of requests; see [trivet/node/observe/requests.Tracker.DeclareRoutes]. It may block.
	Routes func(cgroup uint64, pid uint32) string
	// CacheDir is as in [wasm.Options]. It is used only before Confine.
	CacheDir string
	// Prepared, if set, is called by Start when only attaching the programs is left. It may block.
	Prepared func() error
	// Confine, if set, is called after the last privileged operation and before the
	// guest runs.
	Confine func() error
}

// An Instance is a running module. It is safe for concurrent use.
type Instance struct {
	cfg     Config
	probe   *ebpf.Probe
	program *wasm.Program
	stop    context.CancelFunc
	done    chan struct{}
	warned  sync.Map
	// Programs are attached and detached one by one. All of them run between these times, which
	// come from readMonotonic. detachingAt is zero until then.
	attachedAt  time.Duration
	detachingAt atomic.Int64

	// After Start, only run accesses these fields.
	outputs   []*output   // one for each table
	failures  []time.Time // of recent conversions, oldest first
	misses    uint64
	hasFailed bool // a conversion has failed
	drained   bool // the next tick is the last
	// rejected counts the events that no output has accepted.
	rejected uint64
	// callTime is the result of readCallTime.
	callTime time.Duration
	// clockOrigin is when callTime was 0.
	clockOrigin time.Time

	mu       sync.Mutex
	counters Counters // guarded by mu
	unseen   uint64   // guarded by mu; dropped events that the programs did not count
	err      error    // guarded by mu
	closed   bool     // guarded by mu
}

// Check verifies that the module can start, without attaching its programs.
func Check(ctx context.Context, cfg Config) error {
	i, err := prepare(ctx, cfg)
	if err != nil {
		return err
	}
	if err = i.probe.CheckTargets(); err == nil {
		err = i.startConverter(ctx)
	}
	return errors.Join(err, i.release())
}

// Start loads and attaches a module. On failure it releases all resources.
func Start(ctx context.Context, cfg Config) (*Instance, error) {
	i, err := prepare(ctx, cfg)
	if err != nil {
		return nil, err
	}
	if cfg.Prepared != nil {
		if err := cfg.Prepared(); err != nil {
			return nil, errors.Join(err, i.release())
		}
	}
	baseline, err := i.readUsage()
	if err == nil {
		err = i.probe.Attach()
	}
	if err != nil {
		return nil, errors.Join(err, i.release())
	}
	run, stop := context.WithCancel(context.WithoutCancel(ctx))
	i.stop, i.attachedAt = stop, readMonotonic()
	i.counters.Watermark = i.attachedAt
	detached := make(chan error, 1)
	go func() {
		defer stop()
		detached <- i.enforceBudget(run, baseline)
	}()
	if err := i.startConverter(ctx); err != nil {
		stop()
		return nil, errors.Join(err, <-detached, i.release())
	}
	go i.run(run, detached)
	return i, nil
}

// prepare loads the programs and compiles the guest.
func prepare(ctx context.Context, cfg Config) (_ *Instance, err error) {
	i := &Instance{cfg: cfg, done: make(chan struct{})}
	i.probe, err = cfg.Loader.Load(cfg.Bundle)
	if err != nil {
		return nil, err
	}
	i.probe.Warn, i.counters.LossUnknown = i.warn, i.probe.LossUnknown
	for _, source := range i.probe.Outputs {
		i.addOutput(source)
	}
	var clock func() time.Duration
	if cfg.Events != nil {
		clock, i.callTime = i.readCallTime, readMonotonic()
		i.clockOrigin = time.Now().Add(-i.callTime)
	}
	if err = i.openGate(); err == nil {
		err = i.compileGuest(ctx, clock)
	}
	if err != nil {
		return nil, errors.Join(err, i.release())
	}
	return i, nil
}

// compileGuest sets i.program if the module has a guest. clock is as [wasm.Options.Now].
func (i *Instance) compileGuest(ctx context.Context, clock func() time.Duration) (err error) {
	code := i.cfg.Bundle.Guest()
	if code == nil {
		return nil
	}
	pages := cmp.Or(i.cfg.Bundle.Manifest.WasmPages, modbundle.DefaultWasmPages)
	params, err := i.cfg.Bundle.Manifest.EncodeGuestParams()
	if err != nil {
		return err
	}
	i.program, err = wasm.Compile(ctx, code, wasm.Options{
		CacheDir: i.cfg.CacheDir, Pages: pages, Log: i.cfg.Log, Now: clock, Origin: i.clockOrigin, Params: params,
	})
	if err != nil {
		return errs.Errorf(codes.FailedPrecondition, "compile %s: %w", modbundle.WasmFile, err)
	}
	return nil
}

// An output turns the events or entries of one source into the rows of its table.
type output struct {
	*ebpf.Output
	converter converter
	buffered  int // events held by the converter
	rows      rowBuffer
	entries   *row.Table // nil unless the source is polled
	onlySize  int        // the size of the events that mixed framing accepts, or 0
	gate      *gate      // nil unless it feeds a guest that must not get all events
	// The converter has received all events from before readUntil. It will have received those
	// from before markedAt after another unread bytes. The times come from readMonotonic.
	readUntil, markedAt time.Duration
	unread              int
}

func (i *Instance) addOutput(source *ebpf.Output) *output {
	o, m, index := &output{Output: source}, source.Table, len(i.outputs)
	var shape row.Shape
	if m.Poll != nil {
		shape = o.Poller.Shape
	}
	decoder := row.NewDecoder(m, shape.KeySize)
	decoder.Symbols, decoder.LookupStack = i.cfg.Symbols, i.probe.LookupStack
	if m.Poll != nil {
		o.entries = row.NewTable(decoder, shape)
	}
	_, size := m.Offsets()
	o.rows = rowBuffer{
		decoder: decoder,
		size:    size,
		block:   rowset.Block{Columns: m.Schema()},
		sink:    func(b rowset.Block) { i.sendBlock(index, b) },
	}
	o.converter = &passthrough{rows: &o.rows, variable: m.Framing == modbundle.Variable}
	if m.Framing == modbundle.Mixed {
		o.onlySize = size
		if o.Padded {
			o.onlySize = ebpf.PaddedSize(size)
		}
	}
	i.outputs = append(i.outputs, o)
	return o
}

// startConverter confines the process and then starts the guest or decoder, if there is one.
func (i *Instance) startConverter(ctx context.Context) error {
	if i.cfg.Confine != nil {
		if err := i.cfg.Confine(); err != nil {
			return err
		}
	}
	m, o := i.cfg.Bundle.Manifest, i.outputs[0]
	if m.Decoder != "" {
		decoder, err := i.startRequestConverter(o)
		if err != nil {
			return errs.Errorf(codes.FailedPrecondition, "start decoder %s: %w", m.Decoder, err)
		}
		o.converter = decoder
		return nil
	}
	if i.program == nil {
		return nil
	}
	guest, err := i.startGuest(ctx, &o.rows)
	if err != nil {
		return errs.Errorf(codes.FailedPrecondition, "start %s: %w", modbundle.WasmFile, err)
	}
	if i.cfg.Events != nil {
		i.saveCalls(guest)
	}
	o.converter = guest
	return nil
}

// release frees the resources of a fully or partly prepared instance.
func (i *Instance) release() error {
	var err error
	for _, o := range i.outputs {
		err = errors.Join(err, o.converter.close())
	}
	if i.program != nil {
		err = errors.Join(err, i.program.Close())
	}
	if i.probe != nil {
		err = errors.Join(err, i.probe.Close())
	}
	return err
}

// Done returns a channel that is closed when the instance has stopped or failed.
func (i *Instance) Done() <-chan struct{} { return i.done }

// Err returns the error that terminated the instance, if any.
func (i *Instance) Err() error {
	i.mu.Lock()
	defer i.mu.Unlock()
	return i.err
}

// Stop detaches the programs, processes the remaining events and releases all
// resources. It returns the result of Err.
func (i *Instance) Stop() error {
	i.stop()
	<-i.done
	return i.Err()
}

// run processes events until ctx is done or the module fails, and then shuts the
// instance down.
func (i *Instance) run(ctx context.Context, detached <-chan error) {
	defer close(i.done)
	err := i.processEvents(ctx)
	i.stop()
	err = errors.Join(err, <-detached)
	err = errors.Join(err, i.drain(err != nil))
	i.mu.Lock()
	defer i.mu.Unlock()
	i.closed = true
	i.err = errors.Join(err, i.release())
}

func (i *Instance) sendBlock(table int, b rowset.Block) {
	i.cfg.Sink(table, b)
	i.mu.Lock()
	defer i.mu.Unlock()
	i.counters.Rows += uint64(b.Len)
}

// warn passes a message to Config.Warn unless it has done so before. Messages name
// only programs and maps, which bounds their number.
func (i *Instance) warn(message string) {
	if _, repeated := i.warned.LoadOrStore(message, true); !repeated && i.cfg.Warn != nil {
		i.cfg.Warn(message)
	}
}
