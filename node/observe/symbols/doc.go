//go:build linux

// Package symbols turns stacks of code addresses into function names. A [Binary] does the
// reverse for uprobes.
//
// A profiled process controls its files, their file system and its address space, so
// the work is split in two. A privileged [Opener] finds files and parses none of them.
// A [Table] in the module's unprivileged worker reads the descriptors that it gets
// from the Opener.
//
// The Table loads no symbol table of a process. It searches the file for each new
// address and remembers only the functions that it has seen, so its memory does not
// depend on the number or size of the programs. Files are read in the background, and
// the caller waits for at most half of its time.
//
// The names of a stripped program come from the function table of Go, or from a debug file
// that its build ID or its debug link leads to, in the file system of the process.
//
// A frame has one of these forms:
//
//	name           a function whose symbol covers the address
//	file+0x1a2b    an offset in a file, if no symbol covers it or none could be read
//	[vdso]         memory that the kernel provides
//	[anonymous]    memory without a file, such as the output of a JIT compiler
//	[unknown]      one or more addresses outside the known executable memory
//	[truncated]    the outer frames that did not fit into the event
package symbols
