//go:build linux

// Package instance runs one module in the current process. It reads events from the
// module's eBPF programs, converts them to rows, optionally through a WASM guest
// or the decoder of requests, and passes the rows to a sink.
//
// # Event counters
//
// Every event is accounted for. At any time,
//
//	Produced = Dropped + Filtered + Failed + Processed + (events in flight)
//
// and no events are in flight after Stop. Counters never decrease. Programs that use a
// ring buffer or a hash map without trivet.h do not count their losses, which
// [Counters] reports as LossUnknown.
package instance
