//go:build e2e

package builtins

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/procfs"
	"golang.org/x/sys/unix"

	"trivet/internal/module/modbundle"
)

// sumHistogram returns the number of samples and a lower bound of their sum.
func sumHistogram(rows []row) (count uint64, low time.Duration) {
	for _, r := range rows {
		n := r["count"].(uint64)
		count += n
		low += time.Duration(n * r["low"].(uint64))
	}
	return count, low
}

// repeatIfHidden repeats a run that lacks events, a few times. The caller checks the last one.
// Timers and context switches hit arbitrary tasks, and some hosted kernels run no BPF programs
// while one of the host's own processes is current.
func repeatIfHidden(t *testing.T, run func() (complete bool)) {
	for range 5 {
		if run() {
			return
		}
		t.Log("the run lacks events")
	}
}

func TestRunqLatency(t *testing.T) {
	var rows, merged func() []row
	var pid int
	var count, switches uint64
	var low, awake time.Duration
	repeatIfHidden(t, func() (complete bool) {
		s := newSandbox(t)
		rows, merged = s.trace("runq-latency"), s.trace("runq-latency", "per_process=false")
		start := time.Now()
		pid = s.runUntilStopped("sleep").Process.Pid
		awake = time.Since(start) - 50*4*time.Millisecond
		process, err := procfs.NewProc(pid)
		must(t, err)
		status, err := process.NewStatus()
		must(t, err)
		count, low = sumHistogram(rows())
		switches = status.TotalCtxtSwitches()
		return count >= switches
	})
	if count != switches {
		t.Errorf("got %d waits, want one for each of the %d context switches", count, switches)
	}
	if low == 0 || low > awake {
		t.Errorf("waits add up to at least %s, but the process was awake for at most %s", low, awake)
	}
	wantDistinct(t, rows(), "pid", fmt.Sprint(pid))
	wantDistinct(t, merged(), "pid", "-")
}

func TestFullMapCountsLosses(t *testing.T) {
	for _, name := range []string{"waiting", "latencies"} {
		s := newSandbox(t)
		b := loadModule(t, "runq-latency")
		b.Manifest.Maps = map[string]modbundle.MapSize{name: {Entries: 1}}
		r := startModule(t, b, "cgroup", s.cgroupID)
		for range 3 {
			s.run(activity, "nothing")
		}
		r.stop()
		if r.Counters().Dropped == 0 {
			t.Errorf("no losses with one entry in %s", name)
		}
	}
}

func newMemoryFile(t *testing.T) *os.File {
	t.Helper()
	fd, err := unix.MemfdCreate("disk", unix.MFD_CLOEXEC|unix.MFD_ALLOW_SEALING)
	must(t, err)
	f := os.NewFile(uintptr(fd), "disk")
	t.Cleanup(func() { f.Close() })
	must(t, f.Truncate(1<<20))
	return f
}

// newLoopDevice returns the name of a block device that lasts until the test ends.
func newLoopDevice(t *testing.T, backing *os.File) string {
	t.Helper()
	control, err := os.Open("/dev/loop-control")
	if err != nil {
		t.Skipf("not available on this machine: loop devices: %v", err)
	}
	defer control.Close()
	for {
		n, err := unix.IoctlRetInt(int(control.Fd()), unix.LOOP_CTL_GET_FREE)
		must(t, err)
		device, err := os.OpenFile(fmt.Sprint("/dev/loop", n), os.O_RDWR, 0)
		must(t, err)
		t.Cleanup(func() { device.Close() })
		err = unix.IoctlLoopConfigure(int(device.Fd()), &unix.LoopConfig{Fd: uint32(backing.Fd()), Info: unix.LoopInfo64{Flags: unix.LO_FLAGS_AUTOCLEAR}})
		if !errors.Is(err, unix.EBUSY) { // another process took the device
			must(t, err)
			return filepath.Base(device.Name())
		}
	}
}

func TestBlockLatency(t *testing.T) {
	s := newSandbox(t)
	// The module must load even on a kernel without loop devices.
	all := s.trace("block-latency")
	disk := newLoopDevice(t, newMemoryFile(t))
	selected, prefix := s.trace("block-latency", "disk="+disk), s.trace("block-latency", "disk=loop")
	start := time.Now()
	pid := s.run(activity, "disk", "/dev/"+disk)
	elapsed := time.Since(start)
	for _, rows := range [][]row{where(all(), "disk", disk), selected()} {
		wantDistinct(t, rows, "pid command disk outcome", fmt.Sprint(pid, " activity ", disk, " ok"))
		for operation, want := range map[string]uint64{"write": 7, "read": 11} {
			if count, low := sumHistogram(where(rows, "operation", operation)); count != want || low == 0 || low > elapsed {
				t.Errorf("got %d %ss that took at least %s, want %d within %s", count, operation, low, want, elapsed)
			}
		}
	}
	wantRows(t, prefix(), "disk")
}

func TestBlockLatencyFailures(t *testing.T) {
	s, backing := newSandbox(t), newMemoryFile(t)
	disk := newLoopDevice(t, backing)
	_, err := unix.FcntlInt(backing.Fd(), unix.F_ADD_SEALS, unix.F_SEAL_WRITE)
	must(t, err)
	rows := s.trace("block-latency", "disk="+disk)
	s.run(activity, "bad_disk", "/dev/"+disk)
	wantDistinct(t, rows(), "operation outcome", "write error", "read ok")
	if count, _ := sumHistogram(where(rows(), "outcome", "error")); count != 3 {
		t.Errorf("got %d failed requests, want 3", count)
	}
}

func TestOffCPU(t *testing.T) {
	s := newSandbox(t)
	all, disk := s.trace("off-cpu", "min_duration_ms=200"), s.trace("off-cpu", "uninterruptible_only=true")
	start := time.Now()
	pid := s.run(activity, "nap")
	elapsed := time.Since(start)
	naps := where(all(), "state", "sleeping")
	wantRows(t, naps, "pid tid command", fmt.Sprint(pid, pid, " activity"))
	for _, r := range naps {
		if d, _ := r["duration"].(time.Duration); d > elapsed || !strings.Contains(fmt.Sprint(r["kernel_stack"]), "nanosleep") {
			t.Errorf("got %v, want a wait of at most %s in nanosleep", r, elapsed)
		}
	}
	wantRows(t, where(disk(), "state", "sleeping"), "pid")
}
