package forward

import "sync"

// legShare is the inverse of the share of Config.MaxOpen that one client's filters may use.
const legShare = 4

// A legQuota limits the legs of each client. An HTTP/1 caller that gives up looks like one
// that half-closes, so its connection stays open until the client responds. Without the
// limit, retries against a breakpoint would use up the connections of the whole node.
type legQuota struct {
	limit int

	mu   sync.Mutex
	open map[string]int // guarded by mu; by session ID
}

func newLegQuota(maxOpen int) *legQuota {
	return &legQuota{limit: max(1, maxOpen/legShare), open: map[string]int{}}
}

func (q *legQuota) tryAcquire(client string) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.open[client] == q.limit {
		return false
	}
	q.open[client]++
	return true
}

func (q *legQuota) release(client string) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.open[client]--; q.open[client] == 0 {
		delete(q.open, client)
	}
}
