// Package recent remembers a value for each of the keys that were used last, in bounded memory.
package recent

// generationSize is the number of other keys that a key outlasts at least. A full Map has twice as many.
const generationSize = 1 << 15

// A Map takes hashes for keys. The zero value is empty. A Map is not safe for concurrent use.
type Map[V any] struct{ current, previous map[uint64]V }

// Get returns the value of key, or zero if there is none.
func (m *Map[V]) Get(key uint64) V {
	if value, ok := m.current[key]; ok {
		return value
	}
	return m.previous[key]
}

// Put sets the value of key, which makes it the latest.
func (m *Map[V]) Put(key uint64, value V) {
	if len(m.current) == generationSize {
		clear(m.previous)
		m.current, m.previous = m.previous, m.current
	}
	if m.current == nil {
		m.current = make(map[uint64]V)
	}
	m.current[key] = value
}
