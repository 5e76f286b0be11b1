//go:build e2e

package system

import (
	"errors"
	"os"
	"testing"

	"github.com/cilium/ebpf"
)

// countBPFPrograms returns the number of loaded eBPF programs with the given name.
func countBPFPrograms(t *testing.T, name string) (n int) {
	t.Helper()
	for id := ebpf.ProgramID(0); ; {
		next, err := ebpf.ProgramGetNextID(id)
		if errors.Is(err, os.ErrNotExist) {
			return n
		}
		if err != nil {
			t.Fatal(err)
		}
		id = next
		p, err := ebpf.NewProgramFromID(id)
		if errors.Is(err, os.ErrNotExist) {
			continue // unloaded during the iteration
		}
		if err != nil {
			t.Fatal(err)
		}
		info, err := p.Info()
		p.Close()
		if err == nil && info.Name == name {
			n++
		}
	}
}
