// Package profcheck is an empty stand-in for a module that only the tests of
// go.opentelemetry.io/ebpf-profiler import. With it, "go mod tidy" need not download
// that module, which not every module proxy serves.
package profcheck
