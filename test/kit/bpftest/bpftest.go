// Package bpftest detects BPF objects leaked by tests.
package bpftest

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/link"

	"trivet/test/kit/wait"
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
	addPrograms(t, all)
	addMaps(t, all)
	// Iteration fails with EAGAIN while another process is creating a link.
	wait.For(t, wait.Timeout, "list BPF links", func() error {
		links := new(link.Iterator)
		defer links.Close()
		for links.Next() {
			if info, err := links.Link.Info(); err == nil {
				all[fmt.Sprint("link ", links.ID)] = fmt.Sprint("of program ", info.Program)
			}
		}
		return links.Err()
	})
	_ = filepath.WalkDir(pinDir, func(path string, _ fs.DirEntry, err error) error { // it may not be mounted
		if err == nil {
			all["pin "+path] = ""
		}
		return nil
	})
	return all
}

func addPrograms(t testing.TB, all Objects) {
	t.Helper()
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
}

func addMaps(t testing.TB, all Objects) {
	t.Helper()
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
	leaked := List(t)
	wait.For(t, releaseTimeout, "BPF objects are released", func() error {
		current := List(t)
		maps.DeleteFunc(leaked, func(id, _ string) bool {
			_, existed := before[id]
			_, exists := current[id]
			return existed || !exists
		})
		if len(leaked) > 0 {
			return fmt.Errorf("leaked %v", leaked)
		}
		return nil
	})
}
