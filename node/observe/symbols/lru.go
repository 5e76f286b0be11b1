//go:build linux

package symbols

import "container/list"

// An lru is a cache that evicts the least recently used entries while their total
// size exceeds a limit.
type lru[K comparable, V any] struct {
	limit, size int
	evict       func(V)   // may be nil
	order       list.List // most recently used first
	byKey       map[K]*list.Element
}

type entry[K comparable, V any] struct {
	key   K
	value V
	size  int
}

func newLRU[K comparable, V any](limit int, evict func(V)) *lru[K, V] {
	return &lru[K, V]{limit: limit, evict: evict, byKey: make(map[K]*list.Element)}
}

// get returns the zero value if k is absent.
func (c *lru[K, V]) get(k K) (v V) {
	e, ok := c.byKey[k]
	if !ok {
		return v
	}
	c.order.MoveToFront(e)
	return e.Value.(entry[K, V]).value
}

// put adds or replaces an entry. It does not call evict for a replaced value.
func (c *lru[K, V]) put(k K, v V, size int) {
	if e, ok := c.byKey[k]; ok {
		c.size -= c.order.Remove(e).(entry[K, V]).size
	}
	c.byKey[k] = c.order.PushFront(entry[K, V]{k, v, size})
	c.size += size
	c.shrink(c.limit)
}

func (c *lru[K, V]) shrink(limit int) {
	for c.size > limit {
		e := c.order.Remove(c.order.Back()).(entry[K, V])
		delete(c.byKey, e.key)
		c.size -= e.size
		if c.evict != nil {
			c.evict(e.value)
		}
	}
}
