//go:build linux

package sklookup

import (
	"fmt"
	"os"
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/rlimit"
	"golang.org/x/sys/unix"
)

// Beat is the traffic process's heartbeat: a timestamp in a BPF map that all
// attachments share. It is safe for concurrent use.
type Beat struct {
	m *bpfMap
}

// NewBeat creates a heartbeat map, which is stale until the first Write.
func NewBeat() (*Beat, error) {
	if err := rlimit.RemoveMemlock(); err != nil {
		return nil, fmt.Errorf("create heartbeat map: %w", wrapUnsupported("locked memory for BPF maps", err))
	}
	m, err := ebpf.NewMap(&ebpf.MapSpec{
		Name: "trivet_beat", Type: ebpf.Array, KeySize: 4, ValueSize: 8, MaxEntries: 1,
	})
	if err != nil {
		return nil, fmt.Errorf("create heartbeat map: %w", wrapUnsupported("BPF maps", err))
	}
	return &Beat{m: &bpfMap{m: m}}, nil
}

// AdoptBeat returns a Beat for a descriptor from Beat.File. It always closes f.
func AdoptBeat(f *os.File) (*Beat, error) {
	m, err := adoptMap(f, ebpf.Array, 4, 8)
	if err != nil {
		return nil, fmt.Errorf("adopt heartbeat: %w", err)
	}
	return &Beat{m: m}, nil
}

// Write records a heartbeat.
func (b *Beat) Write() error {
	now, err := monotonic()
	if err != nil {
		return err
	}
	return b.put(now)
}

// Age returns the time since the last Write. ok is false if there was none.
func (b *Beat) Age() (age time.Duration, ok bool, err error) {
	var last uint64
	err = b.m.with(func(m *ebpf.Map) error { return m.Lookup(uint32(0), &last) })
	if err != nil {
		return 0, false, fmt.Errorf("read heartbeat: %w", err)
	}
	now, err := monotonic()
	if err != nil || last == 0 {
		return 0, false, err
	}
	return time.Duration(now) - time.Duration(last), true, nil
}

// File returns a duplicate descriptor, which the caller must close.
func (b *Beat) File() (*os.File, error) { return b.m.file() }

// Close closes the descriptor. The attached programs keep the map alive.
func (b *Beat) Close() error { return b.m.close() }

func (b *Beat) put(ns uint64) error {
	err := b.m.with(func(m *ebpf.Map) error { return m.Put(uint32(0), ns) })
	if err != nil {
		return fmt.Errorf("write heartbeat: %w", err)
	}
	return nil
}

// monotonic returns the clock that bpf_ktime_get_ns reads, in nanoseconds.
func monotonic() (uint64, error) {
	var ts unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_MONOTONIC, &ts); err != nil {
		return 0, fmt.Errorf("read the monotonic clock: %w", err)
	}
	return uint64(ts.Nano()), nil
}
