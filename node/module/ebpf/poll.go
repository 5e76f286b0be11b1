//go:build linux

package ebpf

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/cilium/ebpf"
	"golang.org/x/sys/unix"

	"trivet/internal/module/bpfobject"
	"trivet/internal/module/modbundle"
	"trivet/node/module/row"
)

// A VisitFunc receives an entry with its value at the previous poll, which is zero for
// a new entry. It must not retain or modify the slices.
type VisitFunc func(key, current, previous []byte)

// A Poller reads a map or a set of variables repeatedly. It never resets a value,
// because that would lose concurrent increments. It is not safe for concurrent use.
type Poller struct {
	Shape row.Shape

	probe     *Probe
	name      string
	drain     bool
	source    *ebpf.Map // nil for variables
	variables []bpfobject.Variable
	// previous holds the nonzero values of the last poll, so the map's size bounds it.
	previous map[string][]byte
	zero     []byte
}

func newPoller(probe *Probe, m *modbundle.Manifest, spec *ebpf.CollectionSpec) (*Poller, error) {
	p := &Poller{probe: probe, name: m.Poll.Map, drain: m.Poll.Drain, previous: make(map[string][]byte)}
	var err error
	if m.Poll.Map != "" {
		err = p.openMap(m.Poll.Map)
	} else {
		err = p.openVariables(spec, m.Poll)
	}
	if err != nil {
		return nil, err
	}
	offsets, _ := m.Offsets()
	for i, c := range m.Columns {
		limit := p.Shape.Stride
		if c.Key {
			limit = p.Shape.KeySize
		}
		if offsets[i]+c.Size() > limit {
			return nil, fmt.Errorf("column %s lies outside the polled entry", c.Name)
		}
	}
	// Initial values are not increments.
	return p, p.Poll(false, func(_, _, _ []byte) {})
}

func (p *Poller) openMap(name string) error {
	p.source = p.probe.collection.Maps[name]
	if p.source == nil || !bpfobject.IsPollable(p.source.Type()) {
		return fmt.Errorf("the object has no hash or array map %s", name)
	}
	p.Shape = row.Shape{KeySize: int(p.source.KeySize()), Stride: int(p.source.ValueSize())}
	if !bpfobject.IsHash(p.source.Type()) {
		p.Shape.Length = int(p.source.MaxEntries())
	}
	copies := 1
	if bpfobject.IsPerCPU(p.source.Type()) {
		p.Shape.Stride, copies = (p.Shape.Stride+7)&^7, ebpf.MustPossibleCPU() // cached when the map was created
	}
	p.zero = make([]byte, copies*p.Shape.Stride)
	return nil
}

func (p *Poller) openVariables(spec *ebpf.CollectionSpec, poll *modbundle.Poll) error {
	p.Shape = row.Shape{KeySize: 4, Length: max(poll.Elements, 1)}
	for _, name := range poll.Variables {
		v, ok := bpfobject.FindVariable(spec, name)
		if !ok || len(v.Value)%p.Shape.Length != 0 {
			return fmt.Errorf("the object has no variable %s with %d elements", name, p.Shape.Length)
		}
		p.variables = append(p.variables, v)
		p.Shape.Stride += len(v.Value) / p.Shape.Length
	}
	p.zero = make([]byte, p.Shape.Stride)
	return nil
}

// Poll passes each entry to visit. If evict is set and a hash map is half full, Poll
// removes the entries that have not changed since the previous poll.
func (p *Poller) Poll(evict bool, visit VisitFunc) error {
	switch {
	case p.source == nil:
		return p.pollVariables(visit)
	case p.Shape.Length == 0:
		return p.pollHash(evict, visit)
	}
	for i := range uint32(p.Shape.Length) {
		if err := p.pollKey(binary.NativeEndian.AppendUint32(nil, i), false, visit); err != nil {
			return err
		}
	}
	return nil
}

func (p *Poller) pollVariables(visit VisitFunc) (err error) {
	sections := make(map[string][]byte)
	for _, v := range p.variables {
		if sections[v.Section] != nil {
			continue
		}
		sections[v.Section], err = p.probe.collection.Maps[v.Section].LookupBytes(uint32(0))
		if err != nil {
			return err
		}
	}
	for i := range p.Shape.Length {
		value := make([]byte, 0, p.Shape.Stride)
		for _, v := range p.variables {
			size := len(v.Value) / p.Shape.Length
			value = append(value, sections[v.Section][v.Offset+i*size:][:size]...)
		}
		p.report(binary.NativeEndian.AppendUint32(nil, uint32(i)), value, visit)
	}
	return nil
}

func (p *Poller) pollHash(evict bool, visit VisitFunc) error {
	keys, err := listKeys(p.source)
	if err != nil {
		return err
	}
	p.probe.warnIfFull(p.name, len(keys))
	evict = evict && 2*len(keys) >= int(p.source.MaxEntries())
	// A listing can miss keys. Forgetting one would report its total as an increment.
	for key := range p.previous {
		keys[key] = true
	}
	for key := range keys {
		if err := p.pollKey([]byte(key), evict, visit); err != nil {
			return err
		}
	}
	return nil
}

func listKeys(m *ebpf.Map) (map[string]bool, error) {
	keys := make(map[string]bool)
	var last any
	// The kernel restarts the iteration whenever the last key has been deleted.
	for range 2 * int(m.MaxEntries()) {
		key, err := m.NextKeyBytes(last)
		if key == nil || err != nil {
			return keys, err
		}
		keys[string(key)], last = true, key
	}
	return keys, nil
}

func (p *Poller) pollKey(key []byte, evict bool, visit VisitFunc) error {
	value, err := p.source.LookupBytes(key)
	if value == nil || err != nil {
		delete(p.previous, string(key))
		return err
	}
	idle := evict && bytes.Equal(value, p.previous[string(key)])
	if idle || (p.drain && p.Shape.Length == 0) {
		if err := p.take(key, value); err != nil && !errors.Is(err, ebpf.ErrKeyNotExist) {
			return err
		}
		defer delete(p.previous, string(key))
	}
	p.report(key, value, visit)
	return nil
}

// take deletes an entry and updates value to its final state.
func (p *Poller) take(key, value []byte) (err error) {
	values := make([][]byte, len(value)/p.Shape.Stride)
	if bpfobject.IsPerCPU(p.source.Type()) {
		err = p.source.LookupAndDelete(key, values)
	} else {
		err = p.source.LookupAndDelete(key, &values[0])
	}
	if errors.Is(err, ebpf.ErrNotSupported) { // before Linux 5.14
		return p.source.Delete(key)
	}
	for cpu, v := range values {
		copy(value[cpu*p.Shape.Stride:], v)
	}
	return err
}

func (p *Poller) report(key, value []byte, visit VisitFunc) {
	previous := p.previous[string(key)]
	if previous == nil {
		previous = p.zero
	}
	visit(key, value, previous)
	if bytes.Equal(value, p.zero) {
		delete(p.previous, string(key))
	} else {
		p.previous[string(key)] = value
	}
}

func (p *Probe) warnIfFull(name string, entries int) {
	m := p.collection.Maps[name]
	limit := int(m.MaxEntries())
	if m.Type() == ebpf.LRUHash || m.Type() == ebpf.LRUCPUHash {
		limit -= limit / 4 // the kernel evicts in batches, before the map is full
	}
	if entries >= limit && limit > 1 {
		p.warnf("map %s has been full (%d entries), so data may be missing; raise it with --map-size %[1]s=N", name, m.MaxEntries())
	}
}

// CheckMaps warns about full hash maps, whose programs lose events without counting
// them. It skips maps that are too large to list quickly.
func (p *Probe) CheckMaps() {
	const maxListed = 1 << 16
	for name, m := range p.collection.Maps {
		if (m.Type() == ebpf.Hash || m.Type() == ebpf.PerCPUHash) && m.MaxEntries() <= maxListed {
			keys, _ := listKeys(m) // a partial list gives no warning
			p.warnIfFull(name, len(keys))
		}
	}
}

// LookupStack returns the addresses that a result of bpf_get_stackid refers to, or nil
// if there are none.
func (p *Probe) LookupStack(stacks string, id int32) []byte {
	if errno := unix.Errno(-id); errno == unix.EEXIST || errno == unix.ENOMEM {
		p.warnf("some stacks are NULL because map %s had no room for them; raise it with --map-size %[1]s=N", stacks)
	}
	m := p.collection.Maps[stacks]
	if m == nil || id < 0 {
		return nil
	}
	frames, err := m.LookupBytes(id)
	if err != nil {
		p.warnf("read stacks from map %s: %v", stacks, err)
		return nil
	}
	return frames
}
