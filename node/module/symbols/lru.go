package symbols

import "container/list"

// An lru is a fixed-size cache that evicts the least recently used entry.
type lru[K comparable, V any] struct {
	capacity int
	order    *list.List // most recently used first
	byKey    map[K]*list.Element
}

type entry[K comparable, V any] struct {
	key   K
	value V
}

func newLRU[K comparable, V any](capacity int) *lru[K, V] {
	return &lru[K, V]{capacity: capacity, order: list.New(), byKey: make(map[K]*list.Element)}
}

func (r *lru[K, V]) get(k K) (v V, ok bool) {
	e, ok := r.byKey[k]
	if !ok {
		return v, false
	}
	r.order.MoveToFront(e)
	return e.Value.(entry[K, V]).value, true
}

func (r *lru[K, V]) put(k K, v V) {
	if e, ok := r.byKey[k]; ok {
		r.order.Remove(e)
	}
	r.byKey[k] = r.order.PushFront(entry[K, V]{k, v})
	if r.order.Len() > r.capacity {
		last := r.order.Back()
		delete(r.byKey, last.Value.(entry[K, V]).key)
		r.order.Remove(last)
	}
}
