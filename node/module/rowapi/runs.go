package rowapi

import (
	"context"
	"sync"

	"trivet/internal/modbundle"
	"trivet/node/module/deploy"
	"trivet/node/module/instance"
)

// counting is a module that runs and says what becomes of its events.
type counting interface{ Counters() instance.Counters }

// Runs knows what has become of the modules of this node. It is safe for concurrent use;
// its zero value knows none.
type Runs struct {
	mu      sync.Mutex
	modules map[string]*run // guarded by mu
}

// run is a module; each start replaces the one before.
type run struct {
	now deploy.Running // nil: it did not start
	err error
	// before is the sum of the ledgers of those that it replaced.
	before instance.Counters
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
		x := &run{now: now, err: err}
		if old := r.modules[b.Manifest.Name]; old != nil {
			x.before = old.ledger()
		}
		r.modules[b.Manifest.Name] = x
		return now, err
	}
}

func (x *run) ledger() instance.Counters {
	l := x.before
	if c, ok := x.now.(counting); ok {
		now := c.Counters()
		l.Produced += now.Produced
		l.Dropped += now.Dropped
		l.Failed += now.Failed
		l.Processed += now.Processed
		l.Rows += now.Rows
	}
	return l
}

// Status returns the sum of all ledgers of a module, whether it runs, and if it does not
// although it was to, why.
func (r *Runs) Status(module string) (l instance.Counters, runs bool, why error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	x := r.modules[module]
	if x == nil {
		return l, false, nil
	}
	l = x.ledger()
	if x.err != nil || x.now == nil {
		return l, false, x.err
	}
	select {
	case <-x.now.Done():
		return l, false, x.now.Err()
	default:
		return l, true, nil
	}
}

// names lists the modules.
func (r *Runs) names() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	out := make([]string, 0, len(r.modules))
	for name := range r.modules {
		out = append(out, name)
	}
	return out
}
