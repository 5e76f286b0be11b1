//go:build linux

// Package profiler records CPU profiles of a node's processes on request.
//
// The OpenTelemetry eBPF profiler unwinds the stacks: native code by its unwind tables, and
// Python, Node.js, Java and other runtimes by their own structures. It runs in a worker
// process (package sampler), because it parses the files and the memory of untrusted
// programs. Each namespace has a worker of its own. An actor starts it for the first request,
// shares it between concurrent requests, and stops it when none has come for a while. If the
// worker fails, so do its requests in progress, and the next request starts a new worker.
//
// A request first waits until the worker has read the programs that it selects, so that its
// first samples are as good as its last. The samples of processes that start later have the
// frame "[no stack]" until they have been read too.
package profiler
