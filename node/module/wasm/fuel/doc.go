// Package fuel makes WebAssembly programs stop after so much work.
//
// A compiled guest runs until it returns: it cannot be interrupted, and as long as it
// runs the Go runtime of its process cannot collect garbage, which stops everything
// else there. [Meter] therefore has the program count for itself: every function and
// every turn of a loop takes from a global what its instructions cost, and traps when
// nothing is left. The host fills it before each call ([Global]). What the guest has in its
// memory survives the trap.
//
// Programs with instructions that the package does not know are refused: threads,
// vectors, exceptions, tail calls, tables that grow. Everything else of the standard's
// second version is allowed. The package checks no types; the runtime does that with
// what it returns.
package fuel
