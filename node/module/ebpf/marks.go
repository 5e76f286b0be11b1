//go:build linux

package ebpf

import "github.com/cilium/ebpf"

// A MarkKind is an enum mark of modules/requests/event.h.
type MarkKind uint32

// Kinds of marks. The programs set all but MarkForeign.
const (
	MarkForeign MarkKind = iota // the programs skip the process
	MarkBusy                    // it has many events
	MarkSampled                 // some of its events were not in the sample
	MarkLost                    // some of its events were lost
)

// A Mark says what has happened to the events of a process.
type Mark struct {
	PID    uint32
	Kind   MarkKind
	Cgroup uint64 // 0 with MarkForeign
}

// Marks is a handle to the map marks of a module with a decoder. It is safe for concurrent use.
type Marks struct{ *ebpf.Map }

// OpenMarks takes ownership of a descriptor from [Host.ShareMarks]. The caller must close the result.
func OpenMarks(fd int) (*Marks, error) {
	m, err := ebpf.NewMapFromFD(fd)
	return &Marks{m}, err
}

// Take returns the marks, and removes those of the programs. It is incomplete if m is nil or was full.
func (m *Marks) Take() (marks []Mark, complete bool) {
	if m == nil {
		return nil, false
	}
	var key, cgroup uint64
	entries := m.Iterate()
	for entries.Next(&key, &cgroup) {
		marks = append(marks, Mark{uint32(key), MarkKind(key >> 32), cgroup})
	}
	for _, mark := range marks {
		if mark.Kind != MarkForeign {
			_ = m.Delete(uint64(mark.Kind)<<32 | uint64(mark.PID)) // otherwise it is returned again
		}
	}
	return marks, entries.Err() == nil && len(marks) < int(m.MaxEntries())
}

// SetForeign adds or removes a MarkForeign. A failure to add it only costs time.
func (m *Marks) SetForeign(pid uint32, foreign bool) {
	if foreign {
		_ = m.Put(uint64(pid), uint64(0))
	} else {
		_ = m.Delete(uint64(pid))
	}
}
