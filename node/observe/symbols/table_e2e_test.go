//go:build e2e

package symbols

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sys/unix"

	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

func run(t testing.TB, program string, args ...string) {
	t.Helper()
	needs.Programs(t, program)
	if out, err := exec.Command(program, args...).CombinedOutput(); err != nil {
		t.Fatalf("%s: %v: %s", program, err, out)
	}
}

// compile builds testdata/target.c. The file and its exported function get the name.
func compile(t testing.TB, name string, flags ...string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), name)
	run(t, "gcc", append([]string{"-O0", "-DEXPORTED=" + name, "-o", path, "testdata/target.c"}, flags...)...)
	return path
}

// A target is a running testdata/target.c and a Table that observes it.
type target struct {
	t *testing.T
	*Table
	warnings         chan string
	cmd              *exec.Cmd
	in               io.Writer
	out              *bufio.Reader
	exported, hidden uint64
}

func start(t *testing.T, program string, args ...string) *target {
	t.Helper()
	needs.Root(t)
	p := &target{t: t, cmd: exec.Command(program, args...), warnings: make(chan string, 10)}
	p.Table = NewTable(new(Opener).Open, func(w string) { p.warnings <- w })
	p.cmd.SysProcAttr = &syscall.SysProcAttr{Unshareflags: syscall.CLONE_NEWNS}
	in, inErr := p.cmd.StdinPipe()
	out, outErr := p.cmd.StdoutPipe()
	check(t, errors.Join(inErr, outErr, p.cmd.Start()))
	t.Cleanup(p.kill)
	t.Cleanup(p.Close)
	p.in, p.out = in, bufio.NewReader(out)
	_, err := fmt.Fscan(p.out, &p.exported, &p.hidden)
	check(t, err)
	return p
}

func (p *target) kill() { _, _ = p.cmd.Process.Kill(), p.cmd.Wait() }

func (p *target) ask(command, path string) (address uint64) {
	p.t.Helper()
	fmt.Fprintln(p.in, command, path)
	_, err := fmt.Fscan(p.out, &address)
	check(p.t, err)
	return address
}

func (p *target) resolve(stack ...uint64) string {
	return string(p.AppendUser(nil, uint32(p.cmd.Process.Pid), stack, false))
}

func poll(t *testing.T, pattern string, get func() string) {
	t.Helper()
	wait.For(t, 20*time.Second, "a match", func() error {
		if got := get(); !regexp.MustCompile(pattern).MatchString(got) {
			return fmt.Errorf("got %q, want a match of %q", got, pattern)
		}
		return nil
	})
}

// expect polls, because a Table stops waiting for symbols on a busy machine.
func (p *target) expect(pattern string, stack ...uint64) {
	p.t.Helper()
	poll(p.t, "^"+pattern+"$", func() string { return p.resolve(stack...) })
}

func (p *target) expectWarning(pattern string) {
	p.t.Helper()
	all := ""
	poll(p.t, pattern, func() string {
		for len(p.warnings) > 0 {
			all += <-p.warnings
		}
		return all
	})
}

func TestSymbolSizesAndReturnAddresses(t *testing.T) {
	p := start(t, compile(t, "first", "-rdynamic", "-s"))
	// As a return address, the start of hidden belongs to the function before it.
	p.expect(`\[unknown\];first;first\+0x[0-9a-f]{3,4}`, p.hidden, p.hidden, 8)
	p.expect(`\[unknown\];first;\[unknown\]`, 8, 8, p.hidden, 8, 16, 24)
	if got := p.AppendUser(nil, uint32(p.cmd.Process.Pid), []uint64{p.exported}, true); string(got) != "[truncated];first" {
		t.Errorf("truncated stack = %q", got)
	}
}

func TestDeletedExecutableWithFIFO(t *testing.T) {
	path := compile(t, "first")
	p := start(t, path)
	check(t, errors.Join(os.Remove(path), unix.Mkfifo(path, 0o666), unix.Mkfifo(path+" (deleted)", 0o666)))
	p.expect("hidden", p.hidden)
}

func TestContainerFileSystems(t *testing.T) {
	const overlay = `mount -t overlay -o lowerdir=$0:/usr/share none $1 && exec $1/first`
	dir := filepath.Dir(compile(t, "first"))
	for _, script := range []string{overlay, `mount -t tmpfs none $1 && cp $0/first $1 && exec $1/first`} {
		p := start(t, "sh", "-c", script, dir, t.TempDir())
		p.expect("hidden", p.hidden)
	}
	if err := exec.Command("unshare", "-Urm", "sh", "-c", overlay, dir, t.TempDir()).Run(); err != nil {
		t.Logf("this kernel allows no overlay in a user namespace: %v", err)
		return
	}
	p := start(t, "unshare", "-Urm", "sh", "-c", overlay, dir, t.TempDir())
	p.expect("hidden", p.hidden)
}

func TestAddressSpaceChanges(t *testing.T) {
	first, second := compile(t, "first", "-no-pie"), compile(t, "other", "-no-pie")
	p, successor := start(t, first), start(t, first)
	p.expect("first", p.exported)
	p.expect("plugin", p.ask("dlopen", compile(t, "plugin", "-shared", "-fPIC")))

	if address := p.ask("exec", second); address != p.exported || p.resolve(address) == "first" {
		t.Errorf("after exec: %#x is still resolved in the old program, or differs from %#x", address, p.exported)
	}
	p.expect("other", p.exported)

	p.kill()
	p.open = (&Opener{LocalPID: func(uint32) (int, bool) { return successor.cmd.Process.Pid, true }}).Open
	if p.resolve(p.exported) == "other" && len(p.warnings) == 0 {
		t.Error("a reused PID is resolved in the old process")
	}
	p.expect("first", p.exported)

	successor.kill()
	p.expect("first", p.exported) // events outlive their process
}

func TestHostileMappings(t *testing.T) {
	p := start(t, compile(t, "first"))
	p.expect(`leased\+0x0`, p.ask("lease", compile(t, "leased")))
	p.expectWarning(`read "leased"`)

	secret := filepath.Join(t.TempDir(), "a;b")
	check(t, os.WriteFile(secret, []byte("password"), 0o600))
	address := p.ask("map", secret)
	p.expect(`a,b\+0x0`, address)
	if _, err := openMapped(fmt.Sprint("/proc/", p.cmd.Process.Pid), address, address+uint64(os.Getpagesize())); !errors.Is(err, ErrNotELF) {
		t.Errorf("opening a data file: %v, want %v", err, ErrNotELF)
	}
	p.expect("first", p.exported)
}

func TestInvisibleProcess(t *testing.T) {
	p := start(t, compile(t, "first"))
	p.open = (&Opener{LocalPID: func(uint32) (int, bool) { return 0, false }}).Open
	p.expect(`\[unknown\]`, p.exported)
}

func TestHungFileSystemSparesOtherProcesses(t *testing.T) {
	p, dir := start(t, compile(t, "first")), t.TempDir()
	check(t, os.WriteFile(dir+"/maps", []byte("1000-2000 r-xp 00000000 00:999 5 /hung\n"), 0o600))
	synctest.Test(t, func(t *testing.T) {
		const firstHung = 1 << 30
		p.Table = NewTable(func(r Request) (*os.File, error) {
			switch {
			case r.PID < firstHung:
				return new(Opener).Open(r)
			case r.Kind != KindFile:
				return os.Open(dir + "/maps")
			}
			<-t.Context().Done()
			return nil, ErrGone
		}, nil)
		defer p.Close()
		began := time.Now()
		for i := range uint32(1000) {
			if got := p.AppendUser(nil, firstHung+i, []uint64{0x1001}, false); string(got) != "hung+0x1" {
				t.Fatalf("stack on a hung file system = %q", got)
			}
		}
		if got := p.resolve(p.hidden); got != "hidden" || time.Since(began) > maxCredit {
			t.Errorf("stack of another process = %q after %s of simulated time", got, time.Since(began))
		}
		if p.updates != maxReaders || len(p.processes.byKey) > 256 {
			t.Errorf("%d goroutines and %d processes remain", p.updates, len(p.processes.byKey))
		}
	})
}
