//go:build linux

package takeover

import (
	"fmt"
	"sync"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
)

// A slot is a socket filter that only runs another one, if it has any. A pod can keep what is
// attached to its sockets forever, at this process's expense. So they get a slot, which is small
// and is used again, and never a Watcher's own filter with its maps.
type slot struct {
	filter *ebpf.Program
	target *ebpf.Map
}

var freeSlots struct {
	sync.Mutex
	list []*slot
}

// takeSlot returns a slot that runs filter until it is released. filter must let the segments of
// unknown sockets pass, because those of the slot's earlier users may still have it.
func takeSlot(filter *ebpf.Program) (*slot, error) {
	s, err := findSlot()
	if err != nil {
		return nil, err
	}
	if err := s.target.Put(uint32(0), filter); err != nil {
		s.release()
		return nil, fmt.Errorf("fill slot: %w", err)
	}
	return s, nil
}

func findSlot() (*slot, error) {
	freeSlots.Lock()
	defer freeSlots.Unlock()
	if n := len(freeSlots.list); n > 0 {
		s := freeSlots.list[n-1]
		freeSlots.list = freeSlots.list[:n-1]
		return s, nil
	}
	target, err := ebpf.NewMap(&ebpf.MapSpec{Name: "trivet_slot", Type: ebpf.ProgramArray, KeySize: 4, ValueSize: 4, MaxEntries: 1})
	if err != nil {
		return nil, err
	}
	const pass = -1 // keeps the whole segment
	filter, err := ebpf.NewProgram(&ebpf.ProgramSpec{Name: "trivet_slot", Type: ebpf.SocketFilter, License: "GPL", Instructions: asm.Instructions{
		asm.LoadMapPtr(asm.R2, target.FD()),
		asm.Mov.Imm(asm.R3, 0),
		asm.FnTailCall.Call(),
		asm.Mov.Imm(asm.R0, pass),
		asm.Return(),
	}})
	if err != nil {
		target.Close()
		return nil, err
	}
	return &slot{filter, target}, nil
}

func (s *slot) release() {
	_ = s.target.Delete(uint32(0)) // fails only if it is empty
	freeSlots.Lock()
	defer freeSlots.Unlock()
	freeSlots.list = append(freeSlots.list, s)
}
