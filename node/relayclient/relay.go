package relayclient

import (
	"context"
	"sync"
)

// relay is a server that the node waits at.
type relay struct {
	address string
	cancel  context.CancelFunc

	mu     sync.Mutex
	passes [][]byte      // guarded by mu
	more   chan struct{} // guarded by mu; closed when there are others
}

// renew replaces the passes: the old ones end sooner.
func (r *relay) renew(passes [][]byte) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.passes = passes
	close(r.more)
	r.more = make(chan struct{})
}

// pass returns one, for one connection. starve is called when there are fewer than few.
func (r *relay) pass(ctx context.Context, few int, starve func()) ([]byte, error) {
	for {
		r.mu.Lock()
		if len(r.passes) > 0 {
			p := r.passes[0]
			r.passes = r.passes[1:]
			left := len(r.passes)
			r.mu.Unlock()
			if left < few {
				starve()
			}
			return p, nil
		}
		more := r.more
		r.mu.Unlock()
		starve()
		select {
		case <-more:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}
