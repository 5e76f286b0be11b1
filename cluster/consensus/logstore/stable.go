//go:build linux

package logstore

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"slices"
)

// getRaw returns a stable value with its seal.
func (s *Store) getRaw(key string) (raw []byte, err error) {
	err = catchPanic(func() (err error) { raw, err = s.backend.Get([]byte(key)); return err })
	if err != nil {
		return nil, corrupt(s.backend.file(), "the stable value "+key, err)
	}
	return raw, nil
}

// Get implements raft.StableStore. It returns nil for a missing key. Unlike log
// reads, it never exits the calling goroutine.
func (s *Store) Get(key []byte) ([]byte, error) {
	if err := s.failed(); err != nil {
		return nil, err
	}
	raw, err := s.getRaw(string(key))
	if err == nil && raw != nil {
		var v []byte
		if v, err = unsealStable(key, raw); err == nil {
			return v, nil
		}
		err = corrupt(s.backend.file(), "the stable value "+string(key), err)
	}
	if err != nil {
		s.fail(err)
	}
	return nil, err
}

// Set implements raft.StableStore. It skips the write if the value is unchanged.
func (s *Store) Set(key, val []byte) error {
	if err := s.failed(); err != nil {
		return s.abort(err)
	}
	if !slices.Contains(stableKeys, string(key)) {
		return fmt.Errorf("unknown stable key %q", key)
	}
	old, err := s.Get(key)
	if err != nil {
		return s.abort(err)
	}
	if old != nil && bytes.Equal(old, val) {
		return nil
	}
	err = s.write(opStable, func() error { return s.backend.Set(key, sealStable(key, val)) })
	switch {
	case err == nil:
		return nil
	case string(key) == keyTerm:
		return s.fatalWrite("the term", err)
	}
	return fmt.Errorf("store %s in %s: %w", key, s.backend.file(), err)
}

// SetUint64 implements raft.StableStore.
func (s *Store) SetUint64(key []byte, val uint64) error {
	return s.Set(key, binary.BigEndian.AppendUint64(nil, val))
}

// GetUint64 implements raft.StableStore. It returns 0 for a missing key.
func (s *Store) GetUint64(key []byte) (uint64, error) {
	v, err := s.Get(key)
	switch {
	case err != nil || v == nil:
		return 0, err
	case len(v) != 8:
		return 0, fmt.Errorf("the stable value %s has %d bytes", key, len(v))
	}
	return binary.BigEndian.Uint64(v), nil
}
