// Package moduleebpf contains the generated messages for the eBPF part of a
// Tricorder module. Names, numbers and types are defined upstream and must not
// change.
package moduleebpf
