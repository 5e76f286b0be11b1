// Package modbuild compiles module sources into bundles and creates new modules
// from templates.
//
// It runs the installed clang for eBPF programs and C guests. Intermediate files go
// to a temporary directory; the source directory is only read. The same sources,
// tools and headers produce the same bundle in any directory.
package modbuild
