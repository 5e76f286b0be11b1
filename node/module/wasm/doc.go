// Package wasm runs a module's WebAssembly guest, which converts events to rows.
//
// A guest has no access to files, the network or the environment; WASI imports link
// but return ENOSYS. Its memory is limited, and package fuel limits the
// instructions per call. A failed call loses only the events of that batch.
//
// # ABI
//
// A guest exports its memory and these functions:
//
//	trivet_abi() i32                       returns the ABI version, 1
//	trivet_input(size i32) i32             returns an input buffer of size bytes
//	trivet_output(size i32) i32            returns an output buffer of size bytes
//	trivet_batch(size i32, count i32) i64  converts count events to rows
//
// The host calls the first three once per instance. It then fills the input buffer
// with records that consist of a u32 length, a u32 zero, the event, and padding to
// a multiple of 8 bytes. trivet_batch writes rows to the output buffer and returns
// the number of events consumed in the upper 32 bits and the number of bytes
// written in the lower 32. The host calls it again with any remaining events.
//
// To emit aggregates, a guest may also export:
//
//	trivet_tick(now i64) i32  called once per second; returns the bytes written
//
// It may import these functions from the module "trivet":
//
//	log(text i32, size i32)  writes a line to the node's log
//	now() i64                returns nanoseconds since boot
//
// Tricorder modules use a different ABI with one call per event; see [Text].
package wasm
