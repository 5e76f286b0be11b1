package check

import "slices"

// The two checkers that say most plainly what went wrong.
const (
	NoLostWrite = "acknowledged writes"
	NoStaleRead = "fresh reads"
)

// Freshness finds the reads that miss a write which was acknowledged before they began.
// Each is also a violation of [Linearizable], which cannot tell the two causes apart.
//
// The write is lost if it never took effect: no watch delivered it, and no read returned it.
// Otherwise the read is stale.
func Freshness(ops []Op, streams []Stream) (lost, stale []Violation) {
	delivered, returned := collectDelivered(streams), make(map[string]bool)
	byKey := make(map[string][]Op)
	for _, o := range ops {
		if o.Result == OK {
			byKey[o.Key] = append(byKey[o.Key], o)
			returned[o.Value] = returned[o.Value] || !o.isWrite()
		}
	}
	lostWrites, staleReads := report{checker: NoLostWrite}, report{checker: NoStaleRead}
	for _, key := range sortedKeys(byKey) {
		history := byKey[key]
		for _, write := range history {
			read, ok := findMissingRead(history, write)
			if !ok {
				continue
			}
			if delivered[changeID{write.Rev, key}] || returned[write.Value] {
				staleReads.add("key %s: %s, after %s", key, describe(read), describe(write))
			} else {
				lostWrites.add("key %s: %s, but then %s", key, describe(write), describe(read))
			}
		}
	}
	return lostWrites.violations(), staleReads.violations()
}

// collectDelivered returns the changes that any stream delivered. Their rows are keys without a table.
func collectDelivered(streams []Stream) map[changeID]bool {
	delivered := make(map[changeID]bool)
	for _, s := range streams {
		for _, b := range s.Batches {
			for _, x := range b.Changes {
				delivered[changeID{x.Revision, x.Key}] = true
			}
		}
	}
	return delivered
}

// findMissingRead returns the first linearizable read that began after write returned, and yet saw an earlier
// value. There is none if write is a read or a deletion.
func findMissingRead(history []Op, write Op) (Op, bool) {
	if !write.isWrite() || write.Value == "" {
		return Op{}, false
	}
	for _, read := range history {
		// A write that was acknowledged too early has no revision, so go by time.
		if read.Kind == Get && read.Call > write.Return && predates(history, read, write) {
			return read, true
		}
	}
	return Op{}, false
}

// predates reports whether the value that read returned was certainly there before write began.
func predates(history []Op, read, write Op) bool {
	if read.Value == "" {
		return write.Rev > 0 // only intercepts, whose writes have no revision, are ever deleted
	}
	return slices.ContainsFunc(history, func(o Op) bool { return o.Value == read.Value && o.Return < write.Call })
}
