// Package wasm runs the WebAssembly half of modules, which makes rows of events.
//
// A guest gets nothing but events: no files, no network, no environment, and of WASI
// only what compilers put into every program, without effect. Its memory is bounded, and
// every call ends: the program counts its work (package fuel). What a guest does wrong
// costs the events that it had, and is told.
//
// # The interface
//
// A guest exports its memory and
//
//	trivet_abi() i32                     the version of this interface: 1
//	trivet_input(size i32) i32           a place for so many bytes of events
//	trivet_output(size i32) i32          a place for so many bytes of rows
//	trivet_batch(size i32, count i32) i64
//
// The first three are called once for each instance. Then the host puts events into the
// first place, one behind the other: length (u32), zero (u32), the event, and what is
// missing to a multiple of 8 bytes. trivet_batch makes rows of them in the second place and
// returns how many events it has used, times 2³², plus how many bytes it has written. If
// these were not all events, it is called again with the others. It may also have
//
//	trivet_tick(now i64) i32             once a second: how many bytes it has written
//
// for sums over a time. It may import from "trivet"
//
//	log(text i32, size i32)              a line for the node's log
//	now() i64                            nanoseconds since the machine has started
//
// Published modules have another interface, with a call for each event and a text for
// each row; see [Text].
package wasm
