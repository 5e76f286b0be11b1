// Package bpftest detects BPF objects leaked by tests.
package bpftest

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/link"
)

// pinDir is the BPF file system, where pinned objects outlive their process.
const pinDir = "/sys/fs/bpf"

// releaseTimeout allows for objects that belong to concurrently running tests.
const releaseTimeout = 2 * time.Minute

// Objects maps the IDs of programs, maps, links and pins to descriptions.
type Objects map[string]string

// List returns all BPF objects currently in the kernel.
func List(t testing.TB) Objects {
	t.Helper()
	all := make(Objects)
	for id := ebpf.ProgramID(0); ; {
		next, err := ebpf.ProgramGetNextID(id)
		if !hasNext(t, err) {
			break
		}
		id = next
		if p, err := ebpf.NewProgramFromID(id); err == nil {
			info, err := p.Info()
			if err == nil {
				all[fmt.Sprint("program ", id)] = info.Name
			}
			p.Close()
		}
	}
	for id := ebpf.MapID(0); ; {
		next, err := ebpf.MapGetNextID(id)
		if !hasNext(t, err) {
			break
		}
		id = next
		if m, err := ebpf.NewMapFromID(id); err == nil {
			info, err := m.Info()
			if err == nil {
				all[fmt.Sprint("map ", id)] = info.Name
			}
			m.Close()
		}
	}
	links := new(link.Iterator)
	defer links.Close()
	for links.Next() {
		if info, err := links.Link.Info(); err == nil {
			all[fmt.Sprint("link ", links.ID)] = fmt.Sprint("of program ", info.Program)
		}
	}
	hasNext(t, links.Err())
	_ = filepath.WalkDir(pinDir, func(path string, _ fs.DirEntry, err error) error { // it may not be mounted
		if err == nil {
			all["pin "+path] = ""
		}
		return nil
	})
	return all
}

// hasNext reports whether an iteration step found an object. It fails the test on
// unexpected errors.
func hasNext(t testing.TB, err error) bool {
	t.Helper()
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		t.Fatalf("list BPF objects: %v", err)
	}
	return err == nil
}

// WantGone fails the test unless every current object that is not in before is
// eventually released.
func WantGone(t testing.TB, before Objects) {
	t.Helper()
	left := List(t)
	for limit := time.Now().Add(releaseTimeout); ; time.Sleep(20 * time.Millisecond) {
		now := List(t)
		for name := range left {
			_, old := before[name]
			if _, here := now[name]; old || !here {
				delete(left, name)
			}
		}
		if len(left) == 0 {
			return
		}
		if time.Now().After(limit) {
			t.Errorf("still in the kernel: %v", left)
			return
		}
	}
}
