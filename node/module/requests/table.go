//go:build linux

package requests

import "unsafe"

// A table is a map that knows its memory. A Go map keeps the room for all entries that it has
// held at once. Callers read and delete entries directly. The zero value is ready to use.
type table[K comparable, V any] struct {
	entries map[K]V
	peak    int
}

func (t *table[K, V]) put(key K, value V) {
	if t.entries == nil {
		t.entries = make(map[K]V)
	}
	t.entries[key] = value
	t.peak = max(t.peak, len(t.entries))
}

// size estimates the bytes of the map, without those that its entries point to.
func (t *table[K, V]) size() int {
	// A map doubles when 7 of 8 slots are taken, or earlier if entries come and go.
	const slotsPerEntry = 4
	var slot struct {
		key   K
		value V
	}
	return t.peak * slotsPerEntry * int(unsafe.Sizeof(slot))
}

func (t *table[K, V]) freeIfEmpty() {
	if len(t.entries) == 0 {
		*t = table[K, V]{}
	}
}
