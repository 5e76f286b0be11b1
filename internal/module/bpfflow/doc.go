// Package bpfflow determines the values that eBPF programs write to their maps and events.
//
// Types do not tell a counter from a timestamp, or the byte order of a __u16 port. The
// instructions do. [Analyze] runs a forward data-flow analysis that tracks constants,
// pointers and the origin of each value. Registers and the stack are tracked for each
// basic block; maps are tracked for the whole object.
//
// The results are defaults for a manifest. No security decision depends on them.
package bpfflow
