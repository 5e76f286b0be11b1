package flow

import "sync"

// A Budget bounds the memory that the tunnels of a process use beyond the fixed minimum for each
// stream and mux. When it runs low, windows stop growing; no stream fails. A Budget is safe for
// concurrent use.
//
// Credit cannot be taken back, so a stream whose reader stalls keeps its window. A user, and each of
// the user's streams, therefore gets only a part of what is still free; see [Share.Limit].
type Budget struct {
	// Bytes is the limit.
	Bytes int64

	mu   sync.Mutex
	used int           // guarded by mu; the sum of held
	held map[Share]int // guarded by mu; has no zeros
}

// Used returns the number of reserved bytes.
func (b *Budget) Used() int64 {
	b.mu.Lock()
	defer b.mu.Unlock()
	return int64(b.used)
}

// A Share is the part of a [Budget] that one user has for one direction, on all connections together.
// Its methods count in bytes, and are safe for concurrent use.
type Share struct {
	budget  *Budget
	user    string
	sending bool
}

// Receiving returns the share for a user's receive windows.
func (b *Budget) Receiving(user string) Share { return Share{budget: b, user: user} }

// Sending returns the share for the data on its way to a user, which full receive windows must not slow.
func (b *Budget) Sending(user string) Share { return Share{budget: b, user: user, sending: true} }

const (
	// fullShares is the number of shares of the greatest size that add up to a budget.
	fullShares = 4
	// smallParts is the number of small reservations that add up to half of a share. In a budget of
	// 256 MiB each has 512 KiB, which carries more than 50 Mbit/s at a round trip of 50 ms.
	smallParts = 64
	// spareParts divides what is left, where taking it must hardly be felt by those who come later.
	spareParts = 16
)

// Limit returns the size that is now fair for a reservation of held bytes. It may be less than held.
//
// A share is at most half of what the other shares leave free. Its first half is for a few fast streams:
// each may take three quarters of what the others leave of that half, so streams that keep asking
// converge on equal sizes. A handful of stalls uses that half up, so the second is given out in small parts.
func (s Share) Limit(held int) int {
	s.budget.mu.Lock()
	defer s.budget.mu.Unlock()
	return s.limitLocked(held)
}

func (s Share) limitLocked(held int) int {
	size := min(int(s.budget.Bytes)/fullShares, s.availableLocked()/2)
	others := s.budget.held[s] - held
	large := (size/2 - others) * 3 / 4
	small := min(size/2/smallParts, (size-others)/spareParts)
	return max(large, small, 0)
}

// availableLocked returns the bytes that no other share holds.
func (s Share) availableLocked() int { return int(s.budget.Bytes) - s.budget.used + s.budget.held[s] }

// Grow adds up to n bytes to a reservation of held bytes, as far as its limit allows, and returns how many.
func (s Share) Grow(held, n int) int {
	s.budget.mu.Lock()
	defer s.budget.mu.Unlock()
	n = min(n, max(s.limitLocked(held)-held, 0))
	s.addLocked(n)
	return n
}

// ReserveSpare reserves n bytes that a stream can do without, if the share is hardly used. It reports whether it did.
func (s Share) ReserveSpare(n int) bool {
	s.budget.mu.Lock()
	defer s.budget.mu.Unlock()
	if s.budget.held[s]+n > s.availableLocked()/spareParts {
		return false
	}
	s.addLocked(n)
	return true
}

// Release returns n reserved bytes.
func (s Share) Release(n int) {
	s.budget.mu.Lock()
	defer s.budget.mu.Unlock()
	s.addLocked(-n)
}

func (s Share) addLocked(n int) {
	b := s.budget
	if b.held == nil {
		b.held = make(map[Share]int)
	}
	b.used += n
	b.held[s] += n
	if b.held[s] == 0 {
		delete(b.held, s)
	}
}
