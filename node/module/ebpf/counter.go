//go:build linux

package ebpf

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"github.com/cilium/ebpf"

	"trivet/internal/module/bpfobject"
	"trivet/internal/module/gadget"
)

// Counts holds the event counters that programs maintain with trivet.h.
type Counts struct {
	// Produced counts all events. Dropped counts events that did not fit in the ring
	// buffer or were skipped by sampling, and Filtered counts events that were canceled.
	Produced, Dropped, Filtered uint64
}

// Counts returns the current event counts, which are zero without trivet.h.
func (p *Probe) Counts() (Counts, error) {
	return Counter{p.collection.Maps[bpfobject.CountsMap]}.Counts()
}

func (p *Probe) shareMaps() (err error) {
	if m := p.collection.Maps[bpfobject.CountsMap]; m != nil && p.host != nil {
		err = p.host.ShareCounter(m.FD())
	}
	if m := p.collection.Maps["marks"]; m != nil && p.host != nil && p.manifest.Decoder != "" {
		err = errors.Join(err, p.host.ShareMarks(m.FD()))
	}
	if m := p.collection.Maps[bpfobject.SkippedMap]; m != nil && p.host != nil && m.MaxEntries() == maxSkipped {
		err = errors.Join(err, p.host.ShareSkips(m.FD()))
	}
	return err
}

// A Counter is a handle to a module's counter map. It remains readable after the
// programs are unloaded. The zero value reports zero counts.
type Counter struct{ counts *ebpf.Map }

// maxCounterSize leaves room for more counters than [Counts] has.
const maxCounterSize = 256

// OpenCounter takes ownership of a descriptor from [Host.ShareCounter]. The caller must
// close the Counter.
func OpenCounter(fd int) (Counter, error) {
	m, err := ebpf.NewMapFromFD(fd)
	if err == nil && (m.Type() != ebpf.PerCPUArray || m.ValueSize() > maxCounterSize) {
		return Counter{}, errors.Join(fmt.Errorf("map %s differs from its declaration in trivet.h", bpfobject.CountsMap), m.Close())
	}
	return Counter{m}, err
}

// Close releases the map.
func (c Counter) Close() error { return c.counts.Close() }

// Counts returns the event counts summed over all CPUs.
func (c Counter) Counts() (sum Counts, err error) {
	if c.counts == nil {
		return sum, nil
	}
	values, err := c.counts.LookupBytes(uint32(0))
	if err != nil {
		return sum, fmt.Errorf("read event counters: %w", err)
	}
	for value := range slices.Chunk(values, max(int(c.counts.ValueSize()), 1)) {
		var fields [24]byte // the object determines the size of value
		copy(fields[:], value)
		sum.Produced += binary.NativeEndian.Uint64(fields[0:])
		sum.Dropped += binary.NativeEndian.Uint64(fields[8:])
		sum.Filtered += binary.NativeEndian.Uint64(fields[16:])
	}
	return sum, nil
}

// findLossCounter returns the map in which a gadget counts the events that do not fit in a
// ring buffer, or nil unless all programs that write to the buffer use one.
func (p *Probe) findLossCounter(ring string) *ebpf.Map {
	name := ring + gadget.LossSuffix
	m := p.collection.Maps[name]
	forgets := slices.ContainsFunc(p.hooks, func(h hook) bool {
		prog := p.spec.Programs[h.Name]
		return usesMap(prog, ring) && !usesMap(prog, name)
	})
	if m == nil || m.Type() != ebpf.PerCPUArray || m.ValueSize() != 8 || forgets {
		return nil
	}
	return m
}

// A countedReader adds the losses that the programs count to the losses of a Reader.
type countedReader struct {
	Reader
	losses *ebpf.Map
	lost   uint64
}

func (r *countedReader) Stats() ReaderStats {
	var byCPU []uint64
	if r.losses.Lookup(uint32(0), &byCPU) == nil { // on failure, the previous count remains
		r.lost = 0
		for _, n := range byCPU {
			r.lost += n
		}
	}
	stats := r.Reader.Stats()
	stats.Lost += r.lost
	return stats
}
