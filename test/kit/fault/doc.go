// Package fault injects faults for tests: a slow, hung or full disk, a skewed
// clock, or a panic. The product does not import it. A chaos build, as from
// "make trivet-chaos", patches in the [Hooks].
//
// In a chaos build, TRIVET_FAULTS names a JSON file that holds the current
// [Faults]. Tests may replace the file atomically at any time. A missing file means
// no faults.
//
// All functions are safe for concurrent use.
package fault

import "time"

// Faults is the content of the fault file. The zero value injects nothing.
type Faults struct {
	// Actor crashes or blocks one kind of actor.
	Actor ActorFault `json:"actor,omitzero"`
	// HangAt blocks whatever reaches a place, until it is cleared. PanicAt makes it panic.
	HangAt  Place `json:"hangAt,omitempty"`
	PanicAt Place `json:"panicAt,omitempty"`
	// HangOnceAt blocks for good the first to reach a place, among all processes that share the file.
	HangOnceAt Place `json:"hangOnceAt,omitempty"`
	// RoutePanic makes a node panic whenever it chooses the destination of an HTTP request.
	RoutePanic bool `json:"routePanic,omitempty"`
	// StoreDelay delays every Raft log write.
	StoreDelay time.Duration `json:"storeDelay,omitempty"`
	// StoreHang blocks Raft log writes until it is cleared.
	StoreHang bool `json:"storeHang,omitempty"`
	// StoreError makes Raft log writes fail with this message.
	StoreError string `json:"storeError,omitempty"`
	// PanicKey makes the state machine panic after it has stored this configuration key.
	PanicKey string `json:"panicKey,omitempty"`
	// HangKey makes it hang there forever.
	HangKey string `json:"hangKey,omitempty"`
	// ClockOffset is added to the wall clock of the whole process, as time.Now returns it.
	// As with a real step, timers and the monotonic clock are unaffected. It requires
	// linux/amd64, and TRIVET_FAULTS must be set when the process starts.
	ClockOffset time.Duration `json:"clockOffset,omitempty"`
	// TracePanic makes kernel traces panic when they emit a line.
	TracePanic bool `json:"tracePanic,omitempty"`
}

// SeenSuffix is appended to the fault file's path to name the file in which the
// process reports [Seen], so that tests can verify that faults took effect.
const SeenSuffix = ".seen"

// Seen counts the faults injected since the process started.
type Seen struct {
	// Delayed, Hung and Failed count Raft log writes.
	Delayed uint64 `json:"delayed"`
	Hung    uint64 `json:"hung"`
	Failed  uint64 `json:"failed"`
	// Clock counts the steps to a wrong clock.
	Clock uint64 `json:"clock"`
}
