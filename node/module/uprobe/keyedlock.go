//go:build linux

package uprobe

import "sync"

// A keyedLock is a mutex for each key. The zero value is ready to use.
type keyedLock[K comparable] struct {
	mu     sync.Mutex
	queues map[K]*queue // guarded by mu
}

type queue struct {
	head   sync.Mutex
	length int // guarded by keyedLock.mu
}

func (l *keyedLock[K]) lock(key K) (unlock func()) {
	l.mu.Lock()
	if l.queues == nil {
		l.queues = make(map[K]*queue)
	}
	q := l.queues[key]
	if q == nil {
		q = new(queue)
		l.queues[key] = q
	}
	q.length++
	l.mu.Unlock()

	q.head.Lock()
	return func() {
		q.head.Unlock()
		l.mu.Lock()
		defer l.mu.Unlock()
		q.length--
		if q.length == 0 {
			delete(l.queues, key)
		}
	}
}
