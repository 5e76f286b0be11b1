// Package modulewasm contains the generated messages for the WASM part of a
// Tricorder module. Names, numbers and types are defined upstream and must not
// change.
package modulewasm
