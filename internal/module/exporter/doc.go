// Package exporter translates the YAML configuration of Cloudflare's ebpf_exporter, version 2,
// into the tables of a manifest.
//
// Each counter and histogram names a map with a u64 value, and each span a ring buffer. Labels
// are consecutive slices of the key or event, so the object's C types play no part.
package exporter
