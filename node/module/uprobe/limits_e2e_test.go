//go:build e2e

package uprobe

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"sync"
	"testing"

	"github.com/cilium/ebpf/link"
	"golang.org/x/sys/unix"

	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

func waitForWarning(t *testing.T, s *Set, text string) {
	t.Helper()
	wait.Until(t, "a warning has "+text, func() bool { return strings.Contains(fmt.Sprint(s.Warnings()), text) })
}

func TestSeccompDetection(t *testing.T) {
	if filtered, err := isFiltered(unix.SYS_GETPID); err != nil || !filtered {
		t.Errorf("isFiltered(getpid) = %v, %v", filtered, err)
	}
	if runtime.GOARCH != "amd64" {
		return
	}
	// The verdict must be what happens to a process whose filter lacks the call.
	verdict, original := checkReturnProbes(), checkReturnProbes
	defer func() { checkReturnProbes = original }()
	checkReturnProbes = func() error { return nil }
	prog, _ := newCounter(t)
	path := t.TempDir() + "/confined"
	compileC(t, `#include <linux/filter.h>
		#include <linux/seccomp.h>
		#include <sys/prctl.h>
		#include <unistd.h>
		__attribute__((optimize("O2"))) int traced(void) { return getpid(); } /* has no RET to probe */
		int main(void) {
			struct sock_filter f[] = {
				BPF_STMT(BPF_LD | BPF_W | BPF_ABS, 0), BPF_JUMP(BPF_JMP | BPF_JEQ, 335, 0, 1),
				BPF_STMT(BPF_RET, SECCOMP_RET_ERRNO | 1), BPF_STMT(BPF_RET, SECCOMP_RET_ALLOW)};
			return prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &(struct sock_fprog){4, f}) || !traced();
		}`, "-o", path)
	s, err := Attach(t.Context(), []*Probe{{Name: "p", Binary: path, Symbol: "traced", Return: true, Privileged: true, Program: prog}})
	check(t, err)
	defer s.Close()
	if err := exec.Command(path).Run(); (err == nil) != (verdict == nil) {
		t.Errorf("the verdict is %v, but the process ended with %v", verdict, err)
	}
}

func TestUnsafeKernelGetsNoReturnProbes(t *testing.T) {
	original := checkReturnProbes
	defer func() { checkReturnProbes = original }()
	checkReturnProbes = func() error { return errSeccomp }
	onReturn, takeReturns := newCounter(t)
	onEntry, takeEntries := newCounter(t)
	path := t.TempDir() + "/app"
	compileEcho(t, path)
	call := startEcho(t, exec.Command(path))
	self, err := os.Executable()
	check(t, err)
	s, err := Attach(t.Context(), []*Probe{
		{Name: "return", Binary: Running, Symbol: uniqueName(t), Return: true, Program: onReturn},
		{Name: "entry", Binary: path, Symbol: uniqueName(t), Program: onEntry},
		{Name: "go", Binary: self, Symbol: "main.main", Return: true},
	})
	check(t, err)
	defer s.Close()
	waitForWarning(t, s, "upgrade to Linux 6.14")
	waitForFiles(t, s, 1)
	call()
	if entries, returns := takeEntries(), takeReturns(); entries != 1 || returns != 0 {
		t.Errorf("one call gave %d entries and %d returns, want 1 and 0", entries, returns)
	}
}

// A slowLink is being closed from a send on closing until that channel is closed.
type slowLink struct {
	link.Link
	closing chan struct{}
}

func (l slowLink) Close() error {
	<-l.closing
	<-l.closing
	return nil
}

func TestSlowDetachmentHoldsUpNoOtherWriter(t *testing.T) {
	prog, _ := newCounter(t)
	path := t.TempDir() + "/program"
	compile(t, path)
	s, err := Attach(t.Context(), []*Probe{{Name: "p", Binary: path, Symbol: "traced", Program: prog}})
	check(t, err)
	defer s.Close()
	source, err := os.Open(os.DevNull)
	check(t, err)
	slow := slowLink{closing: make(chan struct{})}
	defer close(slow.closing)
	stalled := &file{source: source, links: []link.Link{slow}}
	s.addReferences(stalled, 1)
	go s.release(stalled)
	slow.closing <- struct{}{}
	if listed := len(s.listFiles()); listed != 2 {
		t.Errorf("%d files count against the limits, want 2", listed)
	}
	wait.Until(t, "the lease is released", func() bool {
		f, err := os.OpenFile(path, os.O_WRONLY|unix.O_NONBLOCK, 0)
		return errors.Join(err, f.Close()) == nil
	})
}

// The slow link stands for a file system that stalls in the middle of an attachment.
func TestStalledAttachmentHoldsUpNoOtherFile(t *testing.T) {
	prog, _ := newCounter(t)
	failing, _ := newCounter(t)
	check(t, failing.Close())
	dir := t.TempDir()
	compileEcho(t, dir+"/stalled")
	compile(t, dir+"/built")
	s, err := Attach(t.Context(), []*Probe{
		{Name: "failing", Binary: Running, Symbol: uniqueName(t), Program: failing},
		{Name: "p", Binary: dir + "/later", Symbol: "traced", Program: prog},
	})
	check(t, err)
	defer s.Close()
	source, err := os.Open(dir + "/stalled")
	check(t, err)
	st, err := readStamp(source)
	check(t, err)
	slow := slowLink{closing: make(chan struct{})}
	var attachment sync.WaitGroup
	defer attachment.Wait()
	defer close(slow.closing)
	attachment.Go(func() {
		stalled := &file{binary: Running, source: source, stamp: st, links: []link.Link{slow}}
		_, _ = s.acquire(t.Context(), stalled)
	})
	slow.closing <- struct{}{}
	check(t, os.Rename(dir+"/built", dir+"/later"))
	waitForFiles(t, s, 1)
}

func TestProbesOfOneFileAreLimited(t *testing.T) {
	path := t.TempDir() + "/program"
	compile(t, path)
	data, err := os.ReadFile(path)
	check(t, err)
	var probes []*Probe
	for range maxFileSites + 1 {
		probes = append(probes, &Probe{Symbol: "traced"})
	}
	_, results := locate(bytes.NewReader(data), nil, probes)
	if last, extra := results[probes[maxFileSites-1]], results[probes[maxFileSites]]; last != nil || extra == nil {
		t.Errorf("the last probe within the limit got %v, and the next one %v", last, extra)
	}
}

func TestProblemsOfOneContainerAreLimited(t *testing.T) {
	needs.Root(t)
	path := t.TempDir() + "/app"
	compileEcho(t, path)
	content, err := os.ReadFile(path)
	check(t, err)
	probe := &Probe{Binary: Running, Symbol: uniqueName(t), Offset: 1 << 20}
	self, err := openSelf()
	check(t, err)
	s := &Set{
		probes: []*Probe{probe}, binaries: map[string][]*Probe{Running: {probe}}, wildcards: []string{Running}, self: self,
		readers: make(chan struct{}, 1), files: make(map[*file]int),
	}
	n := &namespace{set: s, running: make(map[key]*use)}
	defer n.releaseAll()
	const files = 2 * maxMatches
	var pids []int
	for i := range files {
		check(t, os.WriteFile(fmt.Sprint(path, i), content, 0o755))
		cmd := exec.Command(fmt.Sprint(path, i))
		startEcho(t, cmd)()
		pids = append(pids, cmd.Process.Pid)
	}
	n.readProcesses(t.Context(), pids)
	if len(n.running) != files || len(n.runningProblems) != maxMatches {
		t.Errorf("%d files have %d uses and %d problems", files, len(n.running), len(n.runningProblems))
	}
}
