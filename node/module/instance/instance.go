package instance

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"time"

	"github.com/cilium/ebpf/ringbuf"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/modbundle"
	"trivet/node/module/ebpf"
	"trivet/node/module/wasm"
)

// ReasonLogic: the WebAssembly program of a module is none, or one that cannot run.
const ReasonLogic = "MODULE_LOGIC_BROKEN"

const (
	// flushEvery is how long an event waits at most, unless there is more than the node can
	// do.
	flushEvery = 50 * time.Millisecond
	// tickEvery is the time between two ticks of a guest.
	tickEvery = time.Second
	// A guest that fails maxFailures times within failuresIn is not given any more events.
	maxFailures, failuresIn = 10, time.Minute
)

// Counters is what has become of events and rows since the instance was started.
type Counters struct {
	// Produced counts the events of the programs.
	Produced uint64
	// Dropped were dropped, or not sampled, because the node did not keep up, Broken because the guest failed
	// or they were of no use.
	Dropped, Failed uint64
	// Processed are events of which rows were made, or none because the guest wanted none.
	Processed uint64
	// Rows is how many rows the sink got.
	Rows uint64
}

// Config describes an instance.
type Config struct {
	Bundle *modbundle.Bundle
	Loader *ebpf.Loader
	// Sink takes rows, one behind the other. They are only valid until it returns, and it is
	// called by one goroutine at a time.
	Sink func(rows []byte)
	// Flushed, if it is not nil, is called by the same goroutine when Sink has got all rows of
	// the events that the ledger has as used, and only these.
	Flushed func(Counters)
	// Log takes what the guest says, and why events were of no use.
	Log func(line string)
}

// Instance is a module that runs. Its methods are safe for concurrent use.
type Instance struct {
	cfg     Config
	probe   *ebpf.Probe
	program *wasm.Program
	maker   maker
	size    int
	stop    context.CancelFunc
	done    chan struct{}
	// taken counts the events that the maker has; it belongs to run.
	taken int

	mu     sync.Mutex
	ledger Counters // guarded by mu; Produced and Full are the programs' to tell
	err    error    // guarded by mu; why it has ended
	closed bool     // guarded by mu
}

// Check finds out whether Start would have a module run, and has nothing run.
func Check(ctx context.Context, cfg Config) error {
	i, err := prepare(ctx, cfg)
	if err != nil {
		return err
	}
	return errors.Join(i.probe.CheckTargets(), i.release())
}

// Start has a module run. After an error, which a person can read, nothing of it is left.
func Start(ctx context.Context, cfg Config) (*Instance, error) {
	i, err := prepare(ctx, cfg)
	if err != nil {
		return nil, err
	}
	if err := i.probe.Attach(); err != nil {
		return nil, errors.Join(err, i.release())
	}
	run, stop := context.WithCancel(context.WithoutCancel(ctx))
	i.stop = stop
	go i.run(run)
	return i, nil
}

// prepare does all that is to be done before programs are attached.
func prepare(ctx context.Context, cfg Config) (_ *Instance, err error) {
	i := &Instance{cfg: cfg, done: make(chan struct{})}
	_, i.size = cfg.Bundle.Manifest.Offsets()
	defer func() {
		if err != nil {
			err = errors.Join(err, i.release())
		}
	}()
	m := cfg.Bundle.Manifest
	if i.probe, err = cfg.Loader.Load(cfg.Bundle); err != nil {
		return nil, err
	}
	if code := cfg.Bundle.Guest(); code != nil {
		pages := cmp.Or(m.WasmPages, modbundle.DefaultWasmPages)
		if i.program, err = wasm.Compile(ctx, code, wasm.Options{Pages: pages, Log: cfg.Log}); err != nil {
			return nil, errs.New(codes.FailedPrecondition, ReasonLogic, "%s cannot run: %w", modbundle.WasmFile, err)
		}
	}
	if i.maker, err = newMaker(ctx, m, i.program); err != nil {
		i.maker = nil
		return nil, errs.New(codes.FailedPrecondition, ReasonLogic, "%s does not start: %w", modbundle.WasmFile, err)
	}
	return i, nil
}

// release takes everything back.
func (i *Instance) release() error {
	var err error
	if i.maker != nil {
		err = i.maker.close()
	}
	if i.program != nil {
		err = errors.Join(err, i.program.Close())
	}
	if i.probe != nil {
		err = errors.Join(err, i.probe.Close())
	}
	return err
}

// Done is closed when the instance has ended, by Stop or by itself.
func (i *Instance) Done() <-chan struct{} { return i.done }

// Err says why an instance has ended by itself; nil: it has not.
func (i *Instance) Err() error {
	i.mu.Lock()
	defer i.mu.Unlock()
	return i.err
}

// Stop detaches the programs, uses what they have left, and waits until nothing of the
// module is in the kernel.
func (i *Instance) Stop() error {
	i.stop()
	<-i.done
	return i.Err()
}

// Counters returns the counts.
func (i *Instance) Counters() Counters {
	i.mu.Lock()
	defer i.mu.Unlock()
	if !i.closed {
		i.countLocked()
	}
	return i.ledger
}

// CounterID names the counter of the programs, which outlives them: see [probe.OpenCounter].
func (i *Instance) CounterID() (uint32, error) { return i.probe.CounterID() }

func (i *Instance) countLocked() {
	if c, err := i.probe.Counts(); err == nil {
		i.ledger.Produced, i.ledger.Dropped = c.Produced, c.Dropped
	}
}

// run uses events until ctx ends, and those that are left then.
func (i *Instance) run(ctx context.Context) {
	defer close(i.done)
	// What is waited for is then read, and no more.
	defer context.AfterFunc(ctx, func() { _ = i.probe.Events.Flush() })()
	err := i.use(ctx)
	err = errors.Join(err, i.probe.Detach(), i.rest(err != nil))
	i.flushed()
	i.mu.Lock()
	defer i.mu.Unlock()
	i.countLocked()
	i.closed = true
	i.err = errors.Join(err, i.release())
}

// use makes rows until ctx ends.
func (i *Instance) use(ctx context.Context) error {
	var (
		r      ringbuf.Record
		broken failures
		ticked = time.Now()
		looked = make(map[int]time.Time)
		rate   = sampler{}
	)
	costs, err := i.startBudget()
	if err != nil {
		return err
	}
	defer costs.close()
	for ctx.Err() == nil {
		if err := errors.Join(costs.check(), rate.adjust(i)); err != nil {
			return err
		}
		flushAt := time.Now().Add(flushEvery)
		i.probe.Events.SetDeadline(flushAt)
		for {
			err := i.probe.Events.ReadInto(&r)
			if isEmpty(err) {
				break
			}
			if err != nil {
				return fmt.Errorf("read events: %w", err)
			}
			if i.put(r.RawSample) {
				continue
			}
			err = i.judge(&broken, i.flush(ctx))
			if err != nil || !i.put(r.RawSample) {
				i.lose(1)
			}
			if err != nil {
				return err
			}
			// A ring that is never empty knows no deadline.
			if ctx.Err() != nil || time.Now().After(flushAt) {
				break
			}
		}
		if err := i.judge(&broken, i.flush(ctx)); err != nil {
			return err
		}
		if time.Since(ticked) >= tickEvery {
			ticked = time.Now()
			err := i.maker.tick(ctx, i.sink)
			i.flushed()
			if err := i.judge(&broken, err); err != nil {
				return err
			}
		}
		if err := i.iterate(looked); err != nil {
			return err
		}
	}
	return nil
}

// isEmpty says whether an error only means that there are no events now.
func isEmpty(err error) bool {
	return errors.Is(err, os.ErrDeadlineExceeded) || errors.Is(err, ringbuf.ErrFlushed)
}

// judge tells why events were of no use, and returns an error when that has been too often.
func (i *Instance) judge(f *failures, err error) error {
	if err != nil {
		i.cfg.Log(fmt.Sprintf("events are lost: %v", err))
	}
	return f.add(err)
}

// iterate runs the module's iterators that are due.
func (i *Instance) iterate(last map[int]time.Time) error {
	for n, p := range i.cfg.Bundle.Manifest.Programs {
		if p.Every == 0 || time.Since(last[n]) < time.Duration(p.Every)*time.Second {
			continue
		}
		last[n] = time.Now()
		if err := i.probe.Iterate(p.Name); err != nil {
			return err
		}
	}
	return nil
}

// rest uses what is in the ring when no program writes to it any more; or only counts it,
// when the guest has failed.
func (i *Instance) rest(failed bool) error {
	ctx := context.Background()
	var r ringbuf.Record
	i.probe.Events.SetDeadline(time.Unix(1, 0))
	for {
		err := i.probe.Events.ReadInto(&r)
		if isEmpty(err) {
			_ = i.flush(ctx) // counted, and there will be no more
			return nil
		}
		if err != nil {
			return fmt.Errorf("read the last events: %w", err)
		}
		if failed {
			i.lose(1)
			continue
		}
		if !i.put(r.RawSample) {
			_ = i.flush(ctx)
			if !i.put(r.RawSample) {
				i.lose(1)
			}
		}
	}
}

func (i *Instance) put(event []byte) bool {
	if !i.maker.put(event) {
		return false
	}
	i.taken++
	return true
}

func (i *Instance) flush(ctx context.Context) error {
	lost, err := i.maker.flush(ctx, i.sink)
	i.mu.Lock()
	i.ledger.Failed += uint64(lost)
	i.ledger.Processed += uint64(i.taken - lost)
	i.taken = 0
	i.mu.Unlock()
	i.flushed()
	return err
}

// flushed is called after rows have gone to the sink.
func (i *Instance) flushed() {
	if i.cfg.Flushed == nil {
		return
	}
	i.mu.Lock()
	l := i.ledger
	i.mu.Unlock()
	i.cfg.Flushed(l)
}

func (i *Instance) lose(events int) {
	i.mu.Lock()
	defer i.mu.Unlock()
	i.ledger.Failed += uint64(events)
}

func (i *Instance) sink(rows []byte) {
	i.cfg.Sink(rows)
	i.mu.Lock()
	defer i.mu.Unlock()
	i.ledger.Rows += uint64(len(rows) / i.size)
}

// failures decides when a guest has failed too often.
type failures []time.Time

func (f *failures) add(err error) error {
	if err == nil {
		return nil
	}
	now := time.Now()
	*f = append(*f, now)
	if len(*f) < maxFailures {
		return nil
	}
	if now.Sub((*f)[0]) <= failuresIn {
		return fmt.Errorf("it has failed %d times within %s, last: %w", maxFailures, now.Sub((*f)[0]).Round(time.Millisecond), err)
	}
	*f = (*f)[1:]
	return nil
}
