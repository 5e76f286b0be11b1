package fsm

import (
	"cmp"
	"slices"
	"strings"

	"trivet/internal/auth/tenant"
	commandv1 "trivet/proto/trivet/command/v1"
)

// dedupeBounds limits the dedupe table. When the whole table is full, the
// tenants that use the most are evicted first.
type dedupeBounds struct {
	// writerBytes bounds the stored results of one writer. serverBytes is the same
	// for a server, and fits maxStoredResults results of the maximum size.
	writerBytes, serverBytes int
	// Per-tenant limits. Exceeding one evicts the tenant's least recently used
	// writer.
	tenantWriters, tenantBytes int
	// Limits of the whole table.
	writers, bytes int
}

var defaultBounds = dedupeBounds{
	writerBytes: 4 << 20, serverBytes: maxStoredResults * maxResultBytes,
	tenantWriters: 256, tenantBytes: 8 << 20,
	writers: 4096, bytes: 64 << 20,
}

func (t *tx) maxBytesOf(w *writer) int {
	if w.isServer() {
		return t.work.bounds.serverBytes
	}
	return t.work.bounds.writerBytes
}

func (w *writer) tenant() string { return tenant.Of(w.identity) }

// A share is one tenant's usage of the dedupe table.
type share struct{ writers, bytes int }

// updateShares accounts for replacing old with w. Either may be nil. Servers have
// no share, so callers never evict them.
func (r *Root) updateShares(old, w *writer) {
	add := func(w *writer, sign int) {
		if w == nil || w.isServer() {
			return
		}
		s := r.shares[w.tenant()]
		s.writers += sign
		s.bytes += sign * w.bytes
		if s.writers == 0 {
			delete(r.shares, w.tenant())
			return
		}
		r.shares[w.tenant()] = s
	}
	add(w, 1)
	add(old, -1)
}

func (t *tx) putWriter(w *writer) {
	old, _ := t.work.writers.get(w.key())
	t.work.updateShares(old, w)
	put(t, &t.work.writers, w)
}

func (t *tx) dropWriter(key string) {
	old, _ := t.work.writers.get(key)
	t.work.updateShares(old, nil)
	drop(t, &t.work.writers, key)
}

// makeRoomFor evicts a writer if adding w would exceed a limit.
func (t *tx) makeRoomFor(w *writer) {
	b := t.work.bounds
	if w.identity != "" && t.work.shares[w.tenant()].writers >= b.tenantWriters {
		t.evictFromTenant(w)
	}
	if t.work.writers.rows.Len() >= b.writers {
		t.evictFromLargest(w, func(s share) int { return s.writers })
	}
}

// enforceByteLimits evicts writers other than w until the stored results fit.
func (t *tx) enforceByteLimits(w *writer) {
	b := t.work.bounds
	for w.identity != "" && t.work.shares[w.tenant()].bytes > b.tenantBytes &&
		t.evictFromTenant(w) {
		continue
	}
	for t.work.dedupeBytes > b.bytes && t.evictFromLargest(w, func(s share) int { return s.bytes }) {
		continue
	}
}

// evictFromTenant evicts the least recently used writer, other than keep, of the tenant
// of keep. It reports whether it found one.
func (t *tx) evictFromTenant(keep *writer) bool {
	name := keep.tenant()
	return t.evictOldest(keep, func(w *writer) bool { return !w.isServer() && w.tenant() == name })
}

// evictFromLargest evicts the least recently used writer, other than keep, of the
// tenants with the largest share by measure. It reports whether it found one.
func (t *tx) evictFromLargest(keep *writer, measure func(share) int) bool {
	// Exclude keep's own usage, which cannot be evicted.
	own := share{}
	if known, ok := t.work.writers.get(keep.key()); ok && !keep.isServer() {
		own = share{1, known.bytes}
	}
	usage := func(name string) int {
		s := t.work.shares[name]
		if name == keep.tenant() {
			s.writers -= own.writers
			s.bytes -= own.bytes
		}
		return measure(s)
	}
	largest := 0
	for name := range t.work.shares { // the maximum does not depend on map order
		largest = max(largest, usage(name))
	}
	// If only servers are left, fall back to plain LRU.
	return t.evictOldest(keep, func(w *writer) bool { return largest == 0 || (!w.isServer() && usage(w.tenant()) == largest) })
}

// evictOldest evicts the least recently used writer, other than keep, that matches. It
// reports whether it found one.
func (t *tx) evictOldest(keep *writer, matches func(*writer) bool) bool {
	victim := ""
	t.work.writers.indexes[writersByUse].Scan(func(_, key string) bool {
		w, _ := t.work.writers.get(key)
		if matches(w) && key != keep.key() {
			victim = key
		}
		return victim == ""
	})
	if victim == "" {
		return false
	}
	t.deleteWriter(victim)
	return true
}

func (t *tx) dropIdleWriters() {
	var idle []string
	t.work.writers.indexes[writersByUse].Scan(func(_, key string) bool {
		w, _ := t.work.writers.get(key)
		if t.steadyNow()-w.usedAt < writerTTL || len(idle) == idleDropsPerCommand {
			return false
		}
		idle = append(idle, key)
		return true
	})
	for _, key := range idle {
		t.deleteWriter(key)
	}
}

// maxRetired bounds the retired writers retained per server.
const maxRetired = 16

// retireProcess retires the writers of the process in a server's row, so that its
// delayed commands are not applied twice. It leaves other boot IDs alone: one of
// them may be the live process, which has not registered yet.
func (t *tx) retireProcess(server *commandv1.ServerRow) {
	prefix := serverWriters + server.GetId() + "/"
	var retired []*writer
	t.work.writers.ascend((&writer{name: prefix}).key(), func(w *writer) bool {
		// A process has several writers if it was retired while still running.
		rest, ok := strings.CutPrefix(w.name, prefix)
		boot, _, _ := strings.Cut(rest, "/")
		if ok && (w.retired() || boot == server.GetBootId()) {
			retired = append(retired, w)
		}
		return ok
	})
	for i, w := range retired {
		if !w.retired() {
			retired[i] = t.retireWriter(w)
		}
	}
	// Newest first. Retirement is a writer's last modification.
	slices.SortFunc(retired, func(a, b *writer) int {
		return cmp.Or(cmp.Compare(b.modifyRevision, a.modifyRevision), strings.Compare(a.name, b.name))
	})
	for _, w := range retired[min(len(retired), maxRetired):] {
		t.deleteWriter(w.key())
	}
}

// retireWriter deletes a writer's results and rejects its future commands.
func (t *tx) retireWriter(w *writer) *writer {
	next := *w
	t.releaseResults(&next, retiredLowest)
	next.usedAt = t.steadyNow()
	t.putWriter(&next)
	return &next
}
