//go:build linux

package blobs

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"testing"
	"time"

	"trivet/internal/module/modbundle"
)

func TestStore(t *testing.T) {
	t.Parallel()
	dir := filepath.Join(t.TempDir(), "bundles")
	s, err := Open(dir)
	if err != nil {
		t.Fatal(err)
	}
	raw := []byte("bundle")
	d := modbundle.DigestOf(raw)
	for range 2 {
		if err := s.Put(d, raw); err != nil {
			t.Fatal(err)
		}
	}
	if err := os.WriteFile(filepath.Join(dir, tempPrefix+"1"), raw, 0o600); err != nil {
		t.Fatal(err)
	}
	if s, err = Open(dir); err != nil {
		t.Fatal(err)
	}
	if got, err := s.Get(d); err != nil || string(got) != string(raw) {
		t.Errorf("Get() = %q, %v; want the stored bundle", got, err)
	}
	unused := func(modbundle.Digest) bool { return false }
	if n, err := s.Sweep(unused, time.Hour); n != 0 || err != nil {
		t.Errorf("Sweep(recent bundle) = %d, %v; want 0, nil", n, err)
	}
	if n, err := s.Sweep(func(x modbundle.Digest) bool { return x == d }, 0); n != 0 || err != nil {
		t.Errorf("Sweep(used bundle) = %d, %v; want 0, nil", n, err)
	}
	if err := os.WriteFile(s.path(d), []byte("rotten"), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := s.Get(d); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("Get(corrupt bundle) = %v, want fs.ErrNotExist", err)
	}
	if err := s.Put(d, raw); err != nil {
		t.Fatal(err)
	}
	if n, err := s.Sweep(unused, 0); n != 1 || err != nil {
		t.Errorf("Sweep(unused bundle) = %d, %v; want 1, nil", n, err)
	}
	if leftovers, _ := os.ReadDir(dir); len(leftovers) > 0 {
		t.Errorf("directory contains %v, want nothing", leftovers)
	}
}
