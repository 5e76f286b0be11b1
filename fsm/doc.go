// Package fsm implements the replicated state machine of a trivet manager: a pure
// function from commands to state, results and events.
//
// It defines the tables (sessions, intercepts, nodes, workloads, modules and so
// on), the rules for changing them, request deduplication, watches, the snapshot
// format and the state digest. Package actors acts on the state, and package
// cluster replicates the log and authorizes callers. The rules here only further
// restrict an authenticated identity. DESIGN.md gives the rationale.
//
// # Determinism
//
// The same commands must produce the same state on every server. The package
// therefore uses no clock, randomness, map iteration order or goroutine, and does
// no I/O other than on snapshot streams. The leader stamps times and IDs into the
// commands.
//
// # Concurrency
//
// One goroutine calls [Machine.Apply] and [Machine.Restore]. Readers call
// [Machine.Root], which returns an immutable state without locking, or follow
// changes with a [Cursor]. Rows are shared and must not be modified.
//
// # Errors
//
// An invalid command is rejected with a Result, identically on every replica. Apply
// returns an error only if this replica cannot continue, because of an unknown
// command or a violated invariant. The caller must then stop applying, as it must
// after a panic. The published state never holds a part of an entry.
//
// # Example
//
//	m := fsm.New(fsm.Options{})
//	results, err := m.Apply(fsm.Position{Index: 7, Term: 2}, entry)
//	...
//	cursor := m.WatchFrom(m.Root())
//	for {
//		<-cursor.Wait()
//		for _, e := range cursor.Next().Events {
//			fmt.Println(e.Revision, e.Op, e.Table, e.Key)
//		}
//	}
package fsm
