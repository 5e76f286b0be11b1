//go:build linux

package uprobe

import (
	"fmt"
	"os"
	"regexp"
	"sync"
)

// podPattern matches the UID in the kubelet's name for the cgroup of a pod. The systemd
// driver writes its dashes as underscores, and that of a static pod has none.
var podPattern = regexp.MustCompile(`[/-]pod[0-9a-f_-]{32,36}`)

// ownerOf identifies the pod of a process, or else its container or service.
func ownerOf(pid int) string {
	cgroups, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cgroup", pid)) // those that have exited share an owner
	// The first match counts, because a pod may name the cgroups below its own.
	if pod := podPattern.Find(cgroups); pod != nil {
		return string(pod)
	}
	return string(cgroups)
}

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

// takeTurn waits until the caller may read the mappings, directories and files of owner.
// That takes a few megabytes, and may wait for Set.reads or a file system.
func (s *Set) takeTurn(owner string) (end func()) {
	unlock := s.reading.lock(owner)
	s.readers <- struct{}{}
	return func() {
		<-s.readers
		unlock()
	}
}

// admit reports whether the namespace may be searched. The first time that there is room,
// it charges the namespace to the owner of pid, which is a member.
func (n *namespace) admit(pid int) bool {
	if n.uncharge != nil {
		return true
	}
	s, owner := n.set, ownerOf(pid)
	s.mu.Lock()
	defer s.mu.Unlock()
	n.refused = !n.host && s.charged[owner] >= maxOwnedNamespaces
	if n.refused {
		return false
	}
	s.charged[owner]++
	n.uncharge = func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.charged[owner]--
		if s.charged[owner] == 0 {
			delete(s.charged, owner)
		}
	}
	return true
}
