package steal

import (
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/cilium/ebpf"
	"golang.org/x/sys/unix"
)

// keyTable is the program's map of armed keys.
type keyTable struct {
	m *bpfMap
}

// arm adds a canonical key.
func (t keyTable) arm(k Key) error {
	err := t.m.with(func(m *ebpf.Map) error { return m.Put(k.encode(), k.Protocol.slot()) })
	switch {
	case err == nil:
		return nil
	case errors.Is(err, unix.E2BIG):
		return fmt.Errorf("arm %v: %w", k, ErrTooManyKeys)
	}
	return fmt.Errorf("arm %v: %w", k, err)
}

// disarm removes a canonical key.
func (t keyTable) disarm(k Key) error {
	err := t.m.with(func(m *ebpf.Map) error { return m.Delete(k.encode()) })
	if err != nil && !errors.Is(err, ebpf.ErrKeyNotExist) {
		return fmt.Errorf("disarm %v: %w", k, err)
	}
	return nil
}

// has reports whether the canonical key k or its wildcard is armed.
func (t keyTable) has(k Key) bool {
	var slot uint32
	return t.m.with(func(m *ebpf.Map) error {
		err := m.Lookup(k.encode(), &slot)
		if errors.Is(err, ebpf.ErrKeyNotExist) {
			err = m.Lookup(k.Wildcard().encode(), &slot)
		}
		return err
	}) == nil
}

// keys returns the armed keys. Concurrent updates can restart the iteration, so
// duplicates are removed.
func (t keyTable) keys() ([]Key, error) {
	seen := map[Key]bool{}
	err := t.m.with(func(m *ebpf.Map) error {
		var raw []byte
		var slot uint32
		it := m.Iterate()
		for it.Next(&raw, &slot) {
			k, err := decodeKey(raw)
			if err != nil {
				return err
			}
			seen[k] = true
		}
		return it.Err()
	})
	if err != nil {
		return nil, fmt.Errorf("read armed keys: %w", err)
	}
	return slices.Collect(maps.Keys(seen)), nil
}

// clear removes all keys.
func (t keyTable) clear() error {
	keys, err := t.keys()
	if err != nil {
		return err
	}
	var errs []error
	for _, k := range keys {
		errs = append(errs, t.disarm(k))
	}
	return errors.Join(errs...)
}
