package check

import "math"

// Kind is the type of a register operation.
type Kind string

// Operation kinds. Get is a linearizable read, and Stale reads a server's local
// state.
const (
	Put   Kind = "put"
	CAS   Kind = "cas"
	Get   Kind = "get"
	Stale Kind = "stale"
)

// Outcome is the result of an operation as observed by its caller.
type Outcome string

// Outcomes. Failed means that the operation definitely had no effect: it was never
// sent, or was rejected for a reason unrelated to its key.
const (
	OK       Outcome = "ok"
	Conflict Outcome = "conflict"
	Unknown  Outcome = "unknown"
	Failed   Outcome = "failed"
)

// Never is the return time of an operation whose outcome is unknown: it may
// take effect at any time after its call.
const Never = math.MaxInt64

// Op is one operation on one register: a configuration key, or the existence
// of an intercept.
type Op struct {
	Client int     `json:"client"`
	Server int     `json:"server"` // the server that responded
	Kind   Kind    `json:"kind"`
	Key    string  `json:"key"`
	Value  string  `json:"value,omitempty"`  // value written or read; empty if absent
	Expect string  `json:"expect,omitempty"` // CAS: the value at IfRev; empty if absent
	IfRev  uint64  `json:"ifRev,omitempty"`  // CAS: the expected revision
	Rev    uint64  `json:"rev,omitempty"`    // the key's modify revision; 0 if unknown or absent
	State  uint64  `json:"state,omitempty"`  // reads: the server's state revision
	Call   int64   `json:"call"`
	Return int64   `json:"return"`
	Result Outcome `json:"result"`
	// Tries counts the attempts, all of which use the same request number.
	Tries int    `json:"tries,omitempty"`
	Error string `json:"error,omitempty"`
}

func (o Op) isWrite() bool { return o.Kind == Put || o.Kind == CAS }

func (o Op) isRead() bool { return o.Kind == Get || o.Kind == Stale }

// A Repeat is an acknowledged write that was resent with the same request number.
type Repeat struct {
	Key string `json:"key"`
	// First and Second are the revisions in the two responses. Error is set if the
	// second attempt was rejected.
	First  uint64 `json:"first"`
	Second uint64 `json:"second,omitempty"`
	Error  string `json:"error,omitempty"`
}
