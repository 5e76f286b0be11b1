//go:build linux

package podfs

import (
	"os"
	"os/exec"
	"testing"
)

const helperArg = "helper"

func TestMain(m *testing.M) {
	if len(os.Args) > 1 && os.Args[1] == helperArg {
		if err := Serve(os.NewFile(3, "socket")); err != nil {
			panic(err)
		}
		return
	}
	os.Exit(m.Run())
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// newResolver returns a Resolver whose helpers exit with the test.
func newResolver(t *testing.T, confine func(namespace string, pid int) error) *Resolver {
	r := NewResolver(Helpers{
		Command: func() *exec.Cmd { return exec.Command(os.Args[0], helperArg) },
		Confine: func(namespace string, pid int) (func(), error) { return func() {}, confine(namespace, pid) },
	})
	t.Cleanup(func() { stopHelpers(r) })
	return r
}

func stopHelpers(r *Resolver) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, h := range r.current {
		h.idle.Reset(0)
	}
}
