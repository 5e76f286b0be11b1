//go:build linux

// Package worker runs modules and pre-flight checks in child processes.
//
// A worker has limited memory and time, and enters a sandbox before its guest runs, so
// untrusted input can harm only that process. Nothing is pinned in the kernel, so
// killing a worker also detaches its programs.
//
// # Protocol
//
// A [Host] starts the worker with one end of a socket pair and sends a single
// request. To run a module, the worker replies that it is ready and then streams
// rows together with its event counters. When the host closes its write side, the
// worker stops the module and sends the remaining rows. The last message for every
// request carries the final status.
//
// On a second socket, the worker calls the host to attach uprobes and network programs,
// to open files for the symbolizer, and to ask whose events may reach the guest. These
// calls proceed while rows wait for a slow sink. The host validates everything that it receives.
//
// # Event counters
//
// The host holds its own reference to the kernel map in which the programs count
// events. The counters therefore stay exact if a worker is killed: events whose
// rows never arrived count as failed.
package worker
