//go:build e2e

package supervisor_test

import (
	"strconv"
	"strings"
	"syscall"
	"testing"

	"trivet/node/traffic/steal"
	"trivet/node/traffic/steal/sklookup"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

func TestSharedHeartbeatTimeout(t *testing.T) {
	t.Parallel()
	needs.Kernel(t, sklookup.Probe)
	r := start(t, func(c *options) { c.backend = steal.NameSkLookup }, "beat")
	r.awaitReady()
	first := r.pid()
	r.sup.Signal(syscall.SIGSTOP)
	wait.Until(r.t, "the next process", func() bool { p := r.pid(); return p != "" && p != first })
	r.awaitReady()
	if got := r.restarts("hang"); got != 1 {
		t.Errorf("unexpected restart count %v", got)
	}
}

func TestRetiredProcessKeepsRunning(t *testing.T) {
	t.Parallel()
	for name, backend := range map[string]string{"heartbeat map": steal.NameSkLookup, "heartbeat messages": steal.NameProxy} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			if backend == steal.NameSkLookup {
				needs.Kernel(t, sklookup.Probe)
			}
			r := start(t, func(c *options) { c.backend = backend }, "beat")
			r.awaitReady()
			first := r.pid()
			for range 3 {
				before := r.pid()
				r.failHandOver()
				r.awaitNewPID(before)
			}
			if pid, err := strconv.Atoi(strings.TrimSpace(first)); err != nil || syscall.Kill(pid, 0) != nil {
				t.Errorf("retired process %s has exited: %v", first, err)
			}
			if got := r.restarts("exit") + r.restarts("hang"); got != 0 {
				t.Errorf("unexpected restart count %v", got)
			}
		})
	}
}
