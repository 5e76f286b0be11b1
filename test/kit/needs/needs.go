// Package needs lets a test declare what it needs beyond Go.
//
//	//go:build e2e
//
//	func TestUpgrade(t *testing.T) {
//		needs.Root(t)
//		needs.Programs(t, "nginx")
//		...
//	}
//
// A test whose need this machine cannot meet is skipped. Fixtures declare their own needs,
// so most tests declare none.
//
// Without the build tag e2e, a declaration fails the test. That keeps "go test ./..." the
// same for every user on every machine.
package needs

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"sync"
	"syscall"
	"testing"

	"github.com/gofrs/flock"

	_ "trivet/test/kit/strict" // fails the run on a recovered panic or a blocked actor
)

// ProofOnly is the skip message of [Proof].
const ProofOnly = "runs in make proof, which sets TRIVET_PROOF=1"

// tagged reports whether the build has the tag e2e.
var tagged bool

func requireTag(t testing.TB) {
	t.Helper()
	if !tagged {
		t.Fatal(`this test needs more than Go; move it to a file with "//go:build e2e"`)
	}
}

// Proof leaves a slow test to "make proof".
func Proof(t testing.TB) {
	t.Helper()
	requireTag(t)
	if !proving() {
		t.Skip(ProofOnly)
	}
}

// Scale returns the size of a test: long under "make proof", and short otherwise.
func Scale[T any](short, long T) T {
	if proving() {
		return long
	}
	return short
}

func proving() bool { return os.Getenv("TRIVET_PROOF") == "1" }

// Programs declares that a test runs programs from PATH. "make deps" installs them.
func Programs(t testing.TB, names ...string) {
	t.Helper()
	requireTag(t)
	for _, name := range names {
		if _, err := exec.LookPath(name); err != nil {
			t.Skipf(`%s is not installed; run "make deps"`, name)
		}
	}
}

// Root declares that a test needs root.
func Root(t testing.TB) {
	t.Helper()
	requireTag(t)
	if os.Geteuid() != 0 {
		t.Skip("needs root")
	}
}

// Kernel declares that a test needs the kernel feature that probe tries. An error that
// matches [errors.ErrUnsupported] skips the test, and any other fails it.
func Kernel(t testing.TB, probe func() error) {
	t.Helper()
	requireTag(t)
	err := probe()
	if errors.Is(err, errors.ErrUnsupported) {
		t.Skip(err)
	}
	if err != nil {
		t.Fatalf("probe the kernel: %v", err)
	}
}

// Machine declares that a test runs whole installations or uses state of which the machine
// has one, such as the kernel's tracer. It waits until no other test process that called
// Machine is running. It implies [Signals].
func Machine(t testing.TB) {
	t.Helper()
	requireTag(t)
	Signals(t)
	if err := machineLock.Lock(); err != nil {
		t.Fatalf("lock the machine: %v", err)
	}
}

// machineLock is held until the process exits, because a package's tests share fixtures.
var machineLock = flock.New(filepath.Join(os.TempDir(), fmt.Sprintf("trivet-test-%d.lock", os.Geteuid())))

// Signals declares that the processes that a test starts must react to SIGHUP and SIGINT.
// They would otherwise inherit that nohup, or a shell's background job, ignores them. Any
// machine can meet this need, so it does not require the build tag.
func Signals(testing.TB) { catchIgnoredSignals() }

// A caught signal, unlike an ignored one, reverts to its default action in a child.
var catchIgnoredSignals = sync.OnceFunc(func() {
	for _, sig := range []os.Signal{syscall.SIGHUP, syscall.SIGINT} {
		if signal.Ignored(sig) {
			signal.Notify(make(chan os.Signal, 1), sig)
		}
	}
})
