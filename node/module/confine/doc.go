//go:build linux

// Package confine irreversibly confines the calling process.
//
// After [Enter], the process can compute, start threads and use the descriptors that
// it holds or receives, including BPF maps. It cannot open files, create sockets or
// BPF objects, start programs or signal other processes.
package confine
