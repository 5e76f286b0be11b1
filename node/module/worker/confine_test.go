//go:build linux

package worker

import (
	"fmt"
	"os/exec"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"trivet/internal/module/modbundle"
	"trivet/test/kit/errtest"
)

func TestWorkerOutOfMemoryCountsAsCrash(t *testing.T) {
	w := &Worker{memory: func() Memory { return Memory{} }}
	w.stderr.sawOOM = true
	if err := w.exitErrorLocked(nil); !errtest.Is(err, "ABORTED: memory limit") {
		t.Errorf("the error is %v, want one that restarts the module", err)
	}
}

func TestBrokerRefusesCalls(t *testing.T) {
	manifest := &modbundle.Manifest{Programs: []modbundle.Program{{Attach: modbundle.Uprobe}, {Attach: modbundle.Kprobe}, {Attach: modbundle.Socket}}}
	for _, c := range []struct {
		body           string
		withFD, sealed bool
		want           string
	}{
		{`{`, true, false, "refuses"},
		{`{"Op":"open","File":{"kind":"kernel"}}`, false, true, "refuses"}, // no stack column
		{`{"Op":"uprobe","Program":-1}`, true, false, "refuses"},
		{`{"Op":"uprobe","Program":1}`, true, false, "refuses"},
		{`{"Op":"uprobe"}`, true, true, "refuses"},
		{`{"Op":"network","Program":1}`, true, false, "refuses"},
		{`{"Op":"network","Program":2}`, true, true, "refuses"},
		{`{"Op":"iterate","Program":1}`, true, true, "refuses"},
		{`{"Op":"iterate","Program":3}`, true, true, "refuses"},
		{`{"Op":"counter"}`, true, true, "refuses"},
		{`{"Op":"counter"}`, false, false, "refuses"},
		{`{"Op":"counter"}`, true, false, "info"}, // not a map
	} {
		b, fd := &broker{manifest: manifest}, noFD
		b.sealed.Store(c.sealed)
		if c.withFD {
			var err error
			if fd, err = unix.Eventfd(0, unix.EFD_CLOEXEC); err != nil {
				t.Fatal(err)
			}
		}
		req, err := b.accept([]byte(c.body), fd)
		if err == nil {
			_, err = b.handle(t.Context(), req, fd)
		}
		if !strings.Contains(fmt.Sprint(err), c.want) {
			t.Errorf("handle(%+v) = %v", c, err)
		}
	}
}

func TestCrashIsExplained(t *testing.T) {
	for script, want := range map[string]string{
		`echo "panic: of the guest"; echo "panic: index out of range"; echo "goroutine 7"; exit 2`: "ABORTED: worker crashed: panic: index out of range",
		`echo "fatal error: stack overflow"; exit 2`:                                               "ABORTED: worker crashed: fatal error: stack overflow",
		`echo "panic: of the guest"; exit 1`:                                                       "ABORTED: exited unexpectedly",
	} {
		w := &Worker{memory: func() Memory { return Memory{} }}
		w.stderr.output = func(string) {}
		cmd := exec.CommandContext(t.Context(), "sh", "-c", script)
		cmd.Stdout = &w.stderr
		if err := w.exitErrorLocked(cmd.Run()); !errtest.Is(err, want) {
			t.Errorf("%s: the error is %v, want %s", script, err, want)
		}
	}
}
