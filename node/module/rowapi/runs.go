package rowapi

import (
	"context"
	"sync"

	"trivet/internal/modbundle"
	"trivet/node/module/deploy"
	"trivet/node/module/instance"
)

// counterSource is a running module that has event counters.
type counterSource interface{ Counters() instance.Counters }

// Runs tracks the status of the node's modules across restarts and upgrades. The
// zero value is ready to use, and it is safe for concurrent use.
type Runs struct {
	mu      sync.Mutex
	modules map[string]*run // guarded by mu
}

// A run is the latest start of a module.
type run struct {
	current deploy.Running // nil if the start failed
	err     error
	// previous is the sum of the counters of earlier runs.
	previous instance.Counters
}

// Track makes a function that starts modules one whose modules are known here.
func (r *Runs) Track(start func(context.Context, *modbundle.Bundle) (deploy.Running, error)) func(context.Context, *modbundle.Bundle) (deploy.Running, error) {
	return func(ctx context.Context, b *modbundle.Bundle) (deploy.Running, error) {
		now, err := start(ctx, b)
		r.mu.Lock()
		defer r.mu.Unlock()
		if r.modules == nil {
			r.modules = make(map[string]*run)
		}
		last := &run{current: now, err: err}
		if old := r.modules[b.Manifest.Name]; old != nil {
			last.previous = old.counters()
		}
		r.modules[b.Manifest.Name] = last
		return now, err
	}
}

func (last *run) counters() instance.Counters {
	counters := last.previous
	if c, ok := last.current.(counterSource); ok {
		now := c.Counters()
		counters.Produced += now.Produced
		counters.Dropped += now.Dropped
		counters.Failed += now.Failed
		counters.Processed += now.Processed
		counters.Rows += now.Rows
	}
	return counters
}

// Status returns the sum of all ledgers of a module, whether it runs, and if it does not
// although it was to, why.
func (r *Runs) Status(module string) (counters instance.Counters, runs bool, failure error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	last := r.modules[module]
	if last == nil {
		return counters, false, nil
	}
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

func (r *Runs) names() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	out := make([]string, 0, len(r.modules))
	for name := range r.modules {
		out = append(out, name)
	}
	return out
}
