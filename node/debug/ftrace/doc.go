//go:build linux

// Package ftrace traces kernel functions, call graphs and events through tracefs.
// It restores the kernel's state when a trace ends. Authorization is the caller's
// responsibility.
//
// # Concurrent traces
//
// If the kernel allows it, a trace runs in its own tracefs instance, with a private
// buffer and filters. A machine has at most four. Other tracers, including
// function_graph, run in the top-level instance, one at a time. Both limits are
// enforced by locking tracefs directories, so they apply across processes and
// containers.
//
// # Filters
//
// Filters are installed before the tracer starts. Only names and glob patterns are
// accepted: ftrace commands such as f:traceoff would affect the whole machine and
// outlive the trace. On kernels that forbid function tracing, the "events" tracer
// still works, with filters such as sched:sched_switch.
//
// If the reader is slow, the kernel overwrites the oldest events and prints a line
// with the number lost.
//
// # Errors and recovery
//
// Errors carry the codes of the Metropolis Trace RPC: InvalidArgument for a bad
// tracer or filter, FailedPrecondition for a conflicting trace, and Unavailable if
// tracefs is inaccessible. [New] and [Tracer.Sweep] clean up after killed
// processes, but never touch the traces of other programs.
package ftrace
