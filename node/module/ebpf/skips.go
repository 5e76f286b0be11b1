//go:build linux

package ebpf

import (
	"sync"

	"github.com/cilium/ebpf"

	"trivet/internal/module/bpfobject"
)

// maxSkipped is the size of a [Skips]. The events of further subjects cost the programs their usual time.
const maxSkipped = 8192

// enableSkips makes the programs of spec consult their map of skipped subjects, if they have one.
func enableSkips(spec *ebpf.CollectionSpec) error {
	m, v := spec.Maps[bpfobject.SkippedMap], spec.Variables[bpfobject.ScopeVariable]
	if m == nil || v == nil {
		return nil
	}
	m.MaxEntries = maxSkipped
	return v.Set(true)
}

// Skips is a handle to the map of trivet/scope.h. It is safe for concurrent use.
type Skips struct {
	mu      sync.Mutex
	m       *ebpf.Map // nil after Close
	entries map[Subject]bool
}

// OpenSkips takes ownership of a descriptor from [Host.ShareSkips]. The caller must close the result.
func OpenSkips(fd int) (*Skips, error) {
	m, err := ebpf.NewMapFromFD(fd)
	return &Skips{m: m, entries: make(map[Subject]bool)}, err
}

// Set makes the programs skip the subjects that list returns, and no others. A subject without a PID is a whole cgroup.
func (s *Skips) Set(list func() map[Subject]bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.m == nil {
		return
	}
	key := func(subject Subject) [2]uint64 { return [2]uint64{subject.Cgroup, uint64(subject.PID)} }
	subjects := list()
	for subject := range s.entries {
		if !subjects[subject] && s.m.Delete(key(subject)) == nil {
			delete(s.entries, subject)
		}
	}
	for subject := range subjects {
		if !s.entries[subject] && len(s.entries) < maxSkipped && s.m.Put(key(subject), uint8(1)) == nil {
			s.entries[subject] = true
		}
	}
}

// Close releases the map.
func (s *Skips) Close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	_ = s.m.Close() // only releases a descriptor
	s.m = nil
}
