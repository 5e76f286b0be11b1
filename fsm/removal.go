package fsm

import commandv1 "trivet/proto/trivet/command/v1"

// maxRemovals is the number of deleted intercepts that are remembered, so that their owners
// can learn why they ended. An owner who reconnects after more removals gets a less specific message.
const maxRemovals = 256

var removalKind = func() *kind[*commandv1.RemovalRow] {
	k := rowKind(TableRemovals, removalKey)
	k.silent = true
	return k
}()

// removalKey sorts the rows from the oldest to the newest.
func removalKey(row *commandv1.RemovalRow) string {
	return bigEndian(row.GetRevision()) + row.GetInterceptId()
}

// recordRemoval remembers that the command deletes an intercept.
func (t *tx) recordRemoval(id string) {
	row := &commandv1.RemovalRow{InterceptId: id, Revision: t.revision()}
	if t.cmd.GetRemoveIntercept() != nil {
		row.Identity = t.cmd.GetIdentity()
	}
	put(t, &t.work.removals, row)
	if t.work.removals.rows.Len() > maxRemovals {
		oldest, _, _ := t.work.removals.rows.Min()
		drop(t, &t.work.removals, oldest)
	}
}

// InterceptRemover returns the user who recently deleted an intercept, or "".
func (r *Root) InterceptRemover(id string) (identity string) {
	r.removals.ascend("", func(row *commandv1.RemovalRow) bool {
		if row.GetInterceptId() == id {
			identity = row.GetIdentity() // a name can be reused, so the newest row decides
		}
		return true
	})
	return identity
}
