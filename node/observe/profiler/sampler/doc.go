//go:build linux

// Package sampler is the worker process of a node's profiler.
//
// It answers each [Request] on its socket with a [Report], both encoded with encoding/gob.
//
// # The gate
//
// Left alone, the OpenTelemetry profiler reads the files and the memory of every process that
// runs, and silently drops the samples of processes that it has not read yet. The sampler
// therefore attaches a small program of its own to the timers. It passes on the samples of
// processes that were requested and have been read, and only counts all other samples. So a pod
// that is not being profiled cannot stall or crash the worker, and the counts add up.
package sampler
