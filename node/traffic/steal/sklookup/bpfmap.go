//go:build linux

package sklookup

import (
	"fmt"
	"os"
	"sync"

	"github.com/cilium/ebpf"
)

// bpfMap wraps an ebpf.Map so that it can be closed during concurrent use. Later
// operations return os.ErrClosed.
type bpfMap struct {
	mu sync.RWMutex
	m  *ebpf.Map // nil when closed; guarded by mu
}

// with calls fn with the open map.
func (b *bpfMap) with(fn func(*ebpf.Map) error) error {
	b.mu.RLock()
	defer b.mu.RUnlock()
	if b.m == nil {
		return os.ErrClosed
	}
	return fn(b.m)
}

// file returns a duplicate descriptor.
func (b *bpfMap) file() (f *os.File, err error) {
	err = b.with(func(m *ebpf.Map) error {
		f, err = dupFD(m.FD(), "steal map")
		return err
	})
	return f, err
}

// clone returns an independently closable handle.
func (b *bpfMap) clone() (c *bpfMap, err error) {
	err = b.with(func(m *ebpf.Map) error {
		dup, err := m.Clone()
		if err != nil {
			return fmt.Errorf("duplicate map: %w", err)
		}
		c = &bpfMap{m: dup}
		return nil
	})
	return c, err
}

// close is idempotent and accepts a nil receiver.
func (b *bpfMap) close() error {
	if b == nil {
		return nil
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	m := b.m
	b.m = nil
	return m.Close() // nil-safe
}

// adoptMap opens a map from f and checks its type, to catch descriptors passed in
// the wrong order.
func adoptMap(f *os.File, kind ebpf.MapType, key, value uint32) (*bpfMap, error) {
	fd, err := releaseFD(f)
	if err != nil {
		return nil, err
	}
	m, err := ebpf.NewMapFromFD(fd)
	if err != nil {
		return nil, err
	}
	if m.Type() != kind || m.KeySize() != key || m.ValueSize() != value {
		m.Close()
		return nil, fmt.Errorf("map is %v %d→%d, want %v %d→%d",
			m.Type(), m.KeySize(), m.ValueSize(), kind, key, value)
	}
	return &bpfMap{m: m}, nil
}
