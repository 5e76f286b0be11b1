// Package fuel instruments WebAssembly programs to limit the number of instructions
// that they execute.
//
// Compiled guest code cannot be preempted, and it blocks garbage collection for the
// whole process while it runs. [Meter] rewrites a program so that every function
// entry and loop iteration subtracts its cost from a global, and traps when the
// global becomes negative. The host refills [Global] before each call. Guest memory
// survives the trap. An instruction costs one unit, or more if it takes much longer than an addition.
//
// Meter accepts all of WebAssembly 2.0, and names a later feature that it rejects. A table
// cannot grow beyond 65,536 entries. Type checking is left to the runtime.
package fuel
