package logstore

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"slices"
)

// stored reads a stable value as it is stored.
func (s *Store) stored(key string) (raw []byte, err error) {
	err = guarded(func() (err error) { raw, err = s.backend.Get([]byte(key)); return err })
	if err != nil {
		return nil, corrupt(s.backend.file(), "the stable value "+key, err)
	}
	return raw, nil
}

// Get implements raft.StableStore: nil without an error for what is not there.
// Unlike reads of the log it returns its errors also to others than Raft.
func (s *Store) Get(key []byte) ([]byte, error) {
	if err := s.failed(); err != nil {
		return nil, err
	}
	raw, err := s.stored(string(key))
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

// Set implements raft.StableStore. What is there already is not written again.
func (s *Store) Set(key, val []byte) error {
	if err := s.failed(); err != nil {
		return s.leave(err)
	}
	if !slices.Contains(stableKeys, string(key)) {
		return fmt.Errorf("%q is not a stable value of Raft", key)
	}
	old, err := s.Get(key)
	if err != nil {
		return s.leave(err)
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

// GetUint64 implements raft.StableStore: 0 without an error for what is not
// there.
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
