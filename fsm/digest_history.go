package fsm

import "sync"

// digestHistory is the number of log entries whose digests are retained.
const digestHistory = 512

// DigestAt is the digest of the state at a revision.
type DigestAt struct {
	Revision uint64
	Digest   [32]byte
}

// digests retains the digest inputs of recent states, so that servers at different
// revisions can compare a common revision.
type digests struct {
	mu   sync.Mutex
	ring [digestHistory]digestInput // guarded by mu
	next int                        // guarded by mu
}

// add records a state unless its revision is already the latest.
func (d *digests) add(r *Root) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.next > 0 && d.ring[(d.next-1)%digestHistory].revision == r.revision {
		return
	}
	d.ring[d.next%digestHistory] = r.digestInput()
	d.next++
}

// reset restarts the history at a restored state.
func (d *digests) reset(r *Root) {
	d.mu.Lock()
	defer d.mu.Unlock()
	clear(d.ring[:])
	d.ring[0], d.next = r.digestInput(), 1
}

// Digests returns the retained digests at or above revision from, oldest first. It
// is safe for concurrent use.
func (m *Machine) Digests(from uint64) []DigestAt {
	inputs := m.digests.since(from)
	out := make([]DigestAt, len(inputs))
	for i, d := range inputs {
		out[i] = DigestAt{d.revision, d.digest()}
	}
	return out
}

func (d *digests) since(from uint64) (inputs []digestInput) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for i := max(0, d.next-digestHistory); i < d.next; i++ {
		if at := d.ring[i%digestHistory]; at.revision >= from {
			inputs = append(inputs, at)
		}
	}
	return inputs
}
