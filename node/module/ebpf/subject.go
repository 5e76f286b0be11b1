//go:build linux

package ebpf

import (
	"encoding/binary"
	"slices"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/btf"

	"trivet/internal/module/bpfobject"
)

// A Subject is the process that an event is about. A field is 0 if the event lacks it.
type Subject struct {
	Cgroup uint64
	PID    uint32
}

// SubjectFields has the offsets at which a guest's events hold their [Subject], or -1.
type SubjectFields struct{ cgroup, pid int }

// findSubjectFields returns nil unless the object declares its guest's event with a process or a cgroup.
func findSubjectFields(spec *ebpf.CollectionSpec) *SubjectFields {
	v, _ := bpfobject.FindVariable(spec, bpfobject.GuestEventVariable)
	pointer, ok := v.Type.(*btf.Pointer)
	if !ok {
		return nil
	}
	find := func(typedef string) int {
		for _, m := range bpfobject.Members(pointer.Target) {
			if _, names := bpfobject.Unwrap(m.Type); slices.Contains(names, typedef) {
				return int(m.Offset.Bytes())
			}
		}
		return -1
	}
	f := &SubjectFields{cgroup: find("trivet_cgroup"), pid: find("trivet_pid")}
	if max(f.cgroup, f.pid) < 0 {
		return nil
	}
	return f
}

// Read returns the subject of an event.
func (f *SubjectFields) Read(event []byte) (s Subject) {
	if f.cgroup >= 0 && f.cgroup+8 <= len(event) {
		s.Cgroup = binary.NativeEndian.Uint64(event[f.cgroup:])
	}
	if f.pid >= 0 && f.pid+4 <= len(event) {
		s.PID = binary.NativeEndian.Uint32(event[f.pid:])
	}
	return s
}
