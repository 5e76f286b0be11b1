package chaos

import (
	"context"
	"slices"

	"trivet/test/chaos/check"
	"trivet/test/chaos/load"
)

// verify waits for the servers to converge, reads their final states and runs the
// checkers.
func (r *Run) verify(ctx context.Context, h *load.History) error {
	qctx, cancel := context.WithTimeout(ctx, convergeTimeout)
	defer cancel()
	states, err := r.cluster.awaitConverged(qctx)
	if err != nil {
		return err
	}
	for i := range states {
		states[i].Rows = make(map[string]check.Row)
		ids := make(map[string]bool)
		if err := r.cluster.dumpState(ctx, i, states[i].Rows, ids); err != nil {
			return err
		}
		r.addFinalReads(h, states[i], ids)
	}
	addSessionDeletions(h)
	r.result.runCheckers(h, states)
	return nil
}

// addFinalReads appends a server's final state to the history as one read per key.
func (r *Run) addFinalReads(h *load.History, s check.State, ids map[string]bool) {
	at := r.now()
	read := func(key, value string, rev uint64) {
		h.Ops = append(h.Ops, check.Op{
			Client: -1 - s.Server, Server: s.Server, Kind: check.Get, Key: key, Value: value, Rev: rev, State: s.Revision,
			Call: at, Return: at, Result: check.OK,
		})
	}
	seen := make(map[string]bool)
	for _, o := range slices.Clone(h.Ops) {
		if seen[o.Key] {
			continue
		}
		seen[o.Key] = true
		id, isIntercept := cutIntercept(o.Key)
		switch row := s.Rows[o.Key]; {
		case !isIntercept:
			read(o.Key, row.Value, row.Rev)
		case ids["intercepts/"+id]:
			read(o.Key, interceptName(id), 0)
		default:
			read(o.Key, "", 0)
		}
	}
	for key := range s.Rows {
		if !seen[key] {
			delete(s.Rows, key) // not written by the load
		}
	}
}

// addSessionDeletions copies the session deletions seen by watches into the session
// histories.
func addSessionDeletions(h *load.History) {
	gone := make(map[string][]int64)
	for _, s := range h.Streams {
		for _, b := range s.Batches {
			for _, x := range b.Changes {
				if x.Table == "sessions" && x.Op == "delete" {
					gone[x.Key] = append(gone[x.Key], b.At)
				}
			}
		}
	}
	for i := range h.Sessions {
		h.Sessions[i].Gone = append(h.Sessions[i].Gone, gone[h.Sessions[i].ID]...)
	}
}
