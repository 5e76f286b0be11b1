//go:build linux

package rowapi

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"trivet/internal/module/modbundle"
	"trivet/node/module/deploy"
	"trivet/node/module/instance"
	"trivet/node/module/worker"
	modulev1 "trivet/proto/trivet/module/v1"
	nodev1 "trivet/proto/trivet/node/v1"
)

// counterSource is a running module that has event counters.
type counterSource interface{ Counters() instance.Counters }

// outputSource is a running module that has the methods of a [worker.Worker] for its output.
type outputSource interface {
	LastError() string
	Log() []string
}

// Runs tracks the status of the node's modules across restarts and upgrades. The
// zero value is ready to use, and it is safe for concurrent use.
type Runs struct {
	mu      sync.Mutex
	modules map[string]run // guarded by mu
}

// A run is the latest start of a module. It is replaced, never modified.
type run struct {
	current deploy.Running // nil if the start failed
	err     error
	// version, observable and ignoresTLS come from the manifest.
	version                string
	observable, ignoresTLS bool
	scope                  *modulev1.Scope
	began                  time.Time
	// previous is the sum of the counters of earlier runs.
	previous instance.Counters
	// earlierError and earlierLog are the results of output for the run before.
	earlierError string
	earlierLog   []string
}

// Track wraps start so that r records the outcome of every call that is not canceled.
func (r *Runs) Track(start deploy.StartFunc) deploy.StartFunc {
	return func(ctx context.Context, b *modbundle.Bundle, scope *modulev1.Scope) (deploy.Running, error) {
		current, err := start(ctx, b, scope)
		if err != nil && ctx.Err() != nil {
			return nil, err
		}
		r.mu.Lock()
		defer r.mu.Unlock()
		if r.modules == nil {
			r.modules = make(map[string]run)
		}
		m := b.Manifest
		old := r.modules[m.Name]
		last := run{
			current:    current,
			err:        err,
			version:    m.Version,
			observable: m.Observable,
			ignoresTLS: m.IgnoresTLS(),
			scope:      scope,
			began:      time.Now(),
			previous:   old.counters(),
		}
		last.earlierError, last.earlierLog = old.output()
		r.modules[m.Name] = last
		return current, err
	}
}

func (last run) counters() instance.Counters {
	counters := last.previous
	if c, ok := last.current.(counterSource); ok {
		current := c.Counters()
		counters.Produced += current.Produced
		counters.Dropped += current.Dropped
		counters.Failed += current.Failed
		counters.Processed += current.Processed
		counters.Filtered += current.Filtered
		counters.LossUnknown = counters.LossUnknown || current.LossUnknown
		counters.Rows += current.Rows
		counters.Goroutines, counters.Watermark = current.Goroutines, current.Watermark
	}
	return counters
}

// output returns the latest error and log lines, each after its version. They outlast a run,
// because an author needs them most after a rollback.
func (last run) output() (lastError string, log []string) {
	lastError, log = last.earlierError, slices.Clone(last.earlierLog)
	if w, ok := last.current.(outputSource); ok {
		if text := w.LastError(); text != "" {
			lastError = last.version + ": " + text
		}
		for _, line := range w.Log() {
			log = append(log, last.version+": "+line)
		}
	}
	return lastError, log[max(0, len(log)-worker.LogLines):]
}

// latest returns the latest run of a module, which is zero if there is none.
func (r *Runs) latest(module string) run {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.modules[module]
}

// Status returns a module's cumulative counters, whether it is running, and the error
// that stopped it, if any.
func (r *Runs) Status(module string) (counters instance.Counters, runs bool, failure error) {
	last := r.latest(module)
	counters = last.counters()
	if last.err != nil || last.current == nil {
		return counters, false, last.err
	}
	select {
	case <-last.current.Done():
		return counters, false, last.current.Err()
	default:
		return counters, true, nil
	}
}

// Retain forgets the modules that have stopped and are not in desired.
func (r *Runs) Retain(desired *nodev1.DesiredModules) {
	for _, name := range r.names() {
		_, exists := desired.GetModules()[name]
		if _, running, _ := r.Status(name); !exists && !running {
			r.mu.Lock()
			delete(r.modules, name)
			r.mu.Unlock()
		}
	}
}

func (r *Runs) names() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Collect(maps.Keys(r.modules))
}
