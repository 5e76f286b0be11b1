//go:build linux

package sklookup

import (
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"

	"github.com/cilium/ebpf"
	"golang.org/x/sys/unix"

	"trivet/node/traffic/steal"
)

// keyTable is the program's map of armed keys.
type keyTable struct {
	m *bpfMap
}

// keyState is struct key_state of the BPF program.
type keyState struct{ Slot, Passed uint32 }

const (
	keyStateSize = 8
	bypassSlot   = 0xffffffff
)

// get returns the state of a canonical key, or the zero value if it is absent.
func (t keyTable) get(k steal.Key) (state keyState, err error) {
	err = t.m.with(func(m *ebpf.Map) error { return m.Lookup(encodeKey(k), &state) })
	if err != nil && !errors.Is(err, ebpf.ErrKeyNotExist) {
		return state, fmt.Errorf("look up %v: %w", k, err)
	}
	return state, nil
}

// put directs a canonical key to slot and carries its counter over.
func (t keyTable) put(k steal.Key, slot uint32) error {
	state, err := t.get(k)
	if err != nil {
		return err
	}
	state.Slot = slot
	err = t.m.with(func(m *ebpf.Map) error { return m.Put(encodeKey(k), state) })
	switch {
	case err == nil:
		return nil
	case errors.Is(err, unix.E2BIG):
		return fmt.Errorf("arm %v: %w", k, steal.ErrTooManyKeys)
	}
	return fmt.Errorf("arm %v: %w", k, err)
}

// disarm removes a canonical key.
func (t keyTable) disarm(k steal.Key) error {
	err := t.m.with(func(m *ebpf.Map) error { return m.Delete(encodeKey(k)) })
	if err != nil && !errors.Is(err, ebpf.ErrKeyNotExist) {
		return fmt.Errorf("disarm %v: %w", k, err)
	}
	return nil
}

// has reports whether the canonical key k or its wildcard is armed.
func (t keyTable) has(k steal.Key) bool {
	var state keyState
	return t.m.with(func(m *ebpf.Map) error {
		err := m.Lookup(encodeKey(k), &state)
		if errors.Is(err, ebpf.ErrKeyNotExist) {
			err = m.Lookup(encodeKey(k.Wildcard()), &state)
		}
		return err
	}) == nil
}

// keys returns the armed keys. Concurrent updates can restart the iteration, so
// duplicates are removed.
func (t keyTable) keys() ([]steal.Key, error) {
	seen := map[steal.Key]bool{}
	err := t.m.with(func(m *ebpf.Map) error {
		var raw []byte
		var state keyState
		it := m.Iterate()
		for it.Next(&raw, &state) {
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

// keySize is the size of struct key in the BPF program.
const keySize = 20

// encodeKey returns a canonical key in the layout of the program's struct key.
func encodeKey(k steal.Key) []byte {
	b := make([]byte, keySize)
	family := byte(unix.AF_INET6)
	if k.Addr.Is4() {
		family = unix.AF_INET
	}
	copy(b, k.Addr.AsSlice())
	binary.NativeEndian.PutUint16(b[16:], k.Port)
	b[18], b[19] = family, byte(k.Protocol)
	return b
}

// decodeKey is the inverse of encodeKey.
func decodeKey(b []byte) (steal.Key, error) {
	if len(b) != keySize {
		return steal.Key{}, fmt.Errorf("key has %d bytes, want %d", len(b), keySize)
	}
	k := steal.Key{Port: binary.NativeEndian.Uint16(b[16:]), Protocol: steal.Protocol(b[19])}
	switch b[18] {
	case unix.AF_INET:
		k.Addr = netip.AddrFrom4([4]byte(b[:4]))
	case unix.AF_INET6:
		k.Addr = netip.AddrFrom16([16]byte(b[:16]))
	default:
		return steal.Key{}, fmt.Errorf("key has unknown address family %d", b[18])
	}
	return k, nil
}

// slotOf returns the sockmap index of the socket for p.
func slotOf(p steal.Protocol) uint32 {
	if p == steal.UDP {
		return datagramSlot
	}
	return listenerSlot
}
