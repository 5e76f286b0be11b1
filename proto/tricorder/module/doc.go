// Package module contains the generated Tricorder Module message, which combines
// programs from packages moduleebpf and modulewasm. Names, numbers and types are
// defined upstream and must not change.
package module
