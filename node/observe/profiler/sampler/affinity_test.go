//go:build linux

package sampler

import (
	"errors"
	"io"
	"os"
	"strconv"
	"testing"

	"golang.org/x/sys/unix"

	_ "trivet/test/kit/strict"
)

func TestOnOneCPU(t *testing.T) {
	var before unix.CPUSet
	if err := unix.SchedGetaffinity(0, &before); err != nil {
		t.Fatal(err)
	}
	checkThreads := func(when string, want unix.CPUSet) {
		threads, err := os.ReadDir("/proc/self/task")
		if err != nil {
			t.Fatal(err)
		}
		for _, thread := range threads {
			var got unix.CPUSet
			id, _ := strconv.Atoi(thread.Name())
			if err := unix.SchedGetaffinity(id, &got); err != nil || got != want {
				t.Errorf("%s, thread %d may use the CPUs %x (%v), want %x", when, id, got, err, want)
			}
		}
	}
	err := onOneCPU(func() error {
		var one unix.CPUSet
		if err := unix.SchedGetaffinity(0, &one); err != nil || one.Count() != 1 {
			t.Errorf("the call may use %d CPUs (%v), want 1", one.Count(), err)
		}
		checkThreads("during the call", one)
		return io.EOF
	})
	if !errors.Is(err, io.EOF) {
		t.Errorf("onOneCPU = %v, want the call's error", err)
	}
	checkThreads("after the call", before)
}
