//go:build e2e

package uprobe

import (
	"errors"
	"os"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

func TestFileThatIsMappedTooOftenIsRefused(t *testing.T) {
	prog, _ := newCounter(t)
	defer prog.Close()
	defer func(burst time.Duration) { holdBurst = burst }(holdBurst)
	holdBurst, forkLock = 0, holdBudget{}
	path := t.TempDir() + "/program"
	compile(t, path)
	source, err := os.Open(path)
	check(t, err)
	st, err := readStamp(source)
	check(t, err)
	for range 30_000 {
		mapping, err := unix.Mmap(int(source.Fd()), 0, int(st.size), unix.PROT_READ, unix.MAP_PRIVATE)
		check(t, err)
		defer func() { _ = unix.Munmap(mapping) }()
	}

	first, second := &Probe{Symbol: "traced", Program: prog}, &Probe{Symbol: "main", Program: prog}
	f := &file{source: source, stamp: st, owner: t.Name()}
	f.sites, f.results = locate(source, nil, []*Probe{first, second})
	if f.attach([]*Probe{first, second}, new(specTable)) || f.results[first] != nil || !errors.Is(f.results[second], errMappedTooOften) {
		t.Errorf("the probes gave %v and %v, want a refusal of only the second", f.results[first], f.results[second])
	}
	if delay := forkLock.delay("another pod"); delay > 0 {
		t.Errorf("another pod must wait for %s", delay)
	}
	if forkLock.mayAttach("another pod") {
		t.Error("another pod may hold the lock although the machine's share is used up")
	}
	holdBurst = time.Hour
	f.close()
	forkLock = holdBudget{}
}
