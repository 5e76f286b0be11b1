//go:build linux

package uprobe

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	kernel "trivet/node/module/ebpf"
	"trivet/test/kit/errtest"
)

func TestMain(m *testing.M) {
	scanInterval = 50 * time.Millisecond
	os.Exit(m.Run())
}

func check(t *testing.T, errs ...error) {
	t.Helper()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}

func TestHostFiles(t *testing.T) {
	self, err := os.Executable()
	check(t, err)
	for _, c := range []struct {
		probe        Probe
		reason, text string
	}{
		{Probe{Binary: "libc", Symbol: "malloc", Return: true}, "", ""},
		{Probe{Binary: "libc.so.6", Symbol: "pthread_create"}, "", ""},
		{Probe{Binary: "c", Symbol: "_setjmp", Return: true}, "MODULE_NOT_SUPPORTED: attach", "ordinary function"},
		{Probe{Binary: "libc.so.6", Symbol: "strlen"}, kernel.ReasonTarget, "indirect function"},
		{Probe{Binary: "libc", Symbol: "malloc", Offset: 1 << 20}, kernel.ReasonTarget, "outside"},
		{Probe{Binary: "libc", Symbol: "qsort", Return: true}, "MODULE_NOT_SUPPORTED: attach", "needs a privileged module"},
		{Probe{Binary: "libc", Symbol: "qsort", Return: true, Privileged: true}, "", ""},
		{Probe{Binary: "true", Symbol: "main.Nothing"}, kernel.ReasonTarget, "Nothing"},
		{Probe{Binary: "/dev/zero", Symbol: "main"}, kernel.ReasonTarget, "not a regular file"},
		{Probe{Binary: self, Symbol: "main.main", Return: true}, "", ""},
		{Probe{Binary: self, Symbol: "runtime.morestack_noctxt", Return: true}, "MODULE_NOT_SUPPORTED: attach", "Go runtime"},
		{Probe{Binary: "missing,libc", Symbol: "malloc"}, "", ""},
		{Probe{Binary: "true," + Running, Symbol: "main.Nothing"}, "", ""},
	} {
		s, err := Attach(t.Context(), []*Probe{&c.probe})
		if !errtest.Is(err, c.reason) || !strings.Contains(fmt.Sprint(err), c.text) {
			t.Errorf("Attach(%+v) = %v, want %s with %q", c.probe, err, c.reason, c.text)
		}
		if err == nil {
			if warnings := fmt.Sprint(s.Warnings()); strings.Contains(warnings, "no file") {
				t.Errorf("Attach(%+v) warns: %s", c.probe, warnings)
			}
			s.Close()
		}
	}
}
