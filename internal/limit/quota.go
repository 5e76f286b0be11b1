package limit

import "sync"

// A Quota limits the units of a resource per owner and in total, so that one owner
// cannot take all of them. It is safe for concurrent use.
type Quota[Owner comparable] struct {
	perOwner int

	mu   sync.Mutex
	free int           // guarded by mu
	used map[Owner]int // guarded by mu
}

// NewQuota returns a Quota of total units, of which each owner may hold perOwner.
func NewQuota[Owner comparable](perOwner, total int) *Quota[Owner] {
	return &Quota[Owner]{perOwner: perOwner, free: total, used: map[Owner]int{}}
}

// TryAcquire takes a unit for owner. It returns false at either limit.
func (q *Quota[Owner]) TryAcquire(owner Owner) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.free == 0 || q.used[owner] == q.perOwner {
		return false
	}
	q.free--
	q.used[owner]++
	return true
}

// Release returns a unit that owner has acquired.
func (q *Quota[Owner]) Release(owner Owner) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.free++
	q.used[owner]--
	if q.used[owner] == 0 {
		delete(q.used, owner)
	}
}
