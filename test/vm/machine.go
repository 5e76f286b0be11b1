//go:build linux

package vm

import (
	"bytes"
	"context"
	"fmt"
	"os/exec"
	"runtime"
	"strings"
	"syscall"
	"time"

	"github.com/prometheus/procfs"

	"trivet/internal/sys/spawn"
)

const (
	emulator = "qemu-system-x86_64"
	// timeout is several times the usual run time on an idle host. It is scaled by
	// host load.
	timeout = 360 * time.Second
)

// boot runs the VM until it powers off and returns the console output. The test
// binaries receive args, and their output is written to the file results.
func boot(ctx context.Context, kernel, files, results string, args ...string) (console string, err error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	// Use one CPU: emulated CPUs occasionally deadlock while the kernel patches its
	// code for a tracer. Run at low priority so that other tests do not time out.
	// On a busy host, the kernel's check of its timer fails and panics.
	cmd := exec.CommandContext(ctx, "nice", "-n", "5", emulator,
		"-M", "q35", "-accel", "tcg", "-cpu", "max", "-smp", "1", "-m", "1024",
		"-nographic", "-nodefaults", "-no-reboot",
		"-serial", "stdio", "-serial", "file:"+results,
		"-kernel", kernel, "-initrd", files,
		"-append", "console=ttyS0 quiet no_timer_check softlockup_panic=1 panic=-1 -- "+strings.Join(args, " "))
	var out bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &out
	// Kill the emulator if this process dies.
	spawner := spawn.New()
	defer spawner.Close()
	if err := spawner.Start(cmd, nil, syscall.SIGKILL); err != nil {
		return "", err
	}
	done := make(chan struct{})
	watched := make(chan struct{})
	go func() {
		defer close(watched)
		if timedOut(done, timeout) {
			cancel(fmt.Errorf("virtual machine timed out after %s", timeout))
		}
	}()
	err = cmd.Wait()
	close(done)
	<-watched
	if cause := context.Cause(ctx); cause != nil {
		err = cause
	}
	return out.String(), err
}

// timedOut waits for done and reports whether the load-adjusted budget ran out
// first.
func timedOut(done <-chan struct{}, budget time.Duration) bool {
	const interval = time.Second
	tick := time.NewTicker(interval)
	defer tick.Stop()
	for left := budget; left > 0; {
		select {
		case <-done:
			return false
		case <-tick.C:
			left -= time.Duration(float64(interval) / loadFactor())
		}
	}
	return true
}

// loadFactor returns the load average per CPU, but at least 1.
func loadFactor() float64 {
	proc, err := procfs.NewDefaultFS()
	if err != nil {
		return 1
	}
	load, err := proc.LoadAvg()
	if err != nil {
		return 1
	}
	return max(1, load.Load1/float64(runtime.NumCPU()))
}
