// Package logtree stores a node's log entries in memory, keyed by the dotted
// distinguished name (DN) of their source. It fills the tree from the node's own processes,
// the logs of containers, the kernel's log and the journal.
//
// Each DN holds a limited number of entries, and the tree has a total byte budget.
// When the budget is exceeded, the largest DN loses its oldest entry, so a noisy
// container cannot evict the logs of other sources.
//
// A [Reader] is a cursor with a filter and no buffer. All readers see entries in
// the order in which they were appended. A slow reader never blocks writers; it
// gets a count of the matching entries that it missed.
//
// Entries are valid UTF-8 and must not be modified after they are appended.
package logtree
