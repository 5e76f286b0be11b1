//go:build e2e

package confine

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/cilium/ebpf"
	"golang.org/x/sys/unix"

	"trivet/internal/sys/spawn"
	"trivet/test/kit/needs"
)

func TestMain(m *testing.M) {
	if len(os.Args) == 3 && os.Args[1] == "confined" {
		fmt.Println(runConfined(os.Args[2] == "true"))
		_, _ = io.Copy(io.Discard, os.Stdin)
		os.Exit(0)
	}
	os.Exit(m.Run())
}

func errorOf[T any](_ T, err error) error { return err }

// runConfined enters the sandbox and tries allowed and forbidden operations.
func runConfined(keepCapability bool) error {
	spec := &ebpf.MapSpec{Type: ebpf.Array, KeySize: 4, ValueSize: 4, MaxEntries: 1}
	m, err := ebpf.NewMap(spec)
	if err != nil {
		return err
	}
	parent := os.Getppid()
	if err := enter(func(capabilities) (bool, error) { return keepCapability, nil }); err != nil {
		return err
	}
	for name, err := range map[string]error{
		"open":       errorOf(os.Open("/dev/null")),
		"stat":       errorOf(os.Stat("/")),
		"socket":     errorOf(unix.Socket(unix.AF_UNIX, unix.SOCK_STREAM, 0)),
		"exec":       unix.Exec("/bin/true", []string{"true"}, nil),
		"fork":       errorOf(syscall.ForkExec("/bin/true", nil, nil)),
		"kill":       unix.Kill(os.Getpid(), 0),
		"tgkill":     unix.Tgkill(parent, parent, unix.SIGCONT), // otherwise allowed within a session
		"F_SETOWN":   errorOf(unix.FcntlInt(0, unix.F_SETOWN, parent)),
		"prctl":      unix.Prctl(unix.PR_SET_PDEATHSIG, 0, 0, 0, 0),
		"unshare":    unix.Unshare(unix.CLONE_FS),
		"create map": errorOf(ebpf.NewMap(spec)),
		"list maps":  errorOf(ebpf.MapGetNextID(0)),
	} {
		if !errors.Is(err, unix.EPERM) {
			return fmt.Errorf("%s did not fail with EPERM: %w", name, err)
		}
	}
	var threads sync.WaitGroup
	for range 20 {
		threads.Add(1)
		go func() {
			runtime.LockOSThread()
			threads.Done()
			select {}
		}()
	}
	threads.Wait()
	runtime.GC()
	return m.Put(uint32(0), uint32(1))
}

func TestEnter(t *testing.T) {
	needs.Root(t)
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	var held capabilities
	if err := unix.Capget(capHeader(), &held[0]); err != nil {
		t.Fatal(err)
	}
	needed, err := mapsNeedCapability(held)
	if err != nil {
		t.Fatal(err)
	}
	t.Run("this kernel", func(t *testing.T) { testEnter(t, needed) })
	t.Run("old kernel", func(t *testing.T) { testEnter(t, true) })
}

func testEnter(t *testing.T, keepCapability bool) {
	cmd := exec.CommandContext(t.Context(), os.Args[0], "confined", fmt.Sprint(keepCapability))
	cmd.Stderr = os.Stderr
	stdout, err := cmd.StdoutPipe()
	parent := spawn.New()
	if err := errors.Join(err, errorOf(cmd.StdinPipe()), parent.Start(cmd, nil, syscall.SIGKILL)); err != nil {
		t.Fatal(err)
	}
	if line, err := bufio.NewReader(stdout).ReadString('\n'); line != "<nil>\n" {
		t.Fatalf("confined process printed %q, %v", line, err)
	}
	var caps uint64
	if keepCapability {
		caps = 1 << unix.CAP_BPF
	}
	ids := strings.Repeat(fmt.Sprint("\t", ID), 4)
	threads, err := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/status", cmd.Process.Pid))
	if len(threads) < 20 {
		t.Fatalf("threads = %v, %v", threads, err)
	}
	for _, path := range threads {
		status, err := os.ReadFile(path)
		for _, want := range []string{"Uid:" + ids, "Gid:" + ids, fmt.Sprintf("CapPrm:\t%016x\nCapEff:\t%016[1]x", caps), "NoNewPrivs:\t1", "Seccomp:\t2"} {
			if !strings.Contains(string(status), want) {
				t.Fatalf("%s lacks %q: %v\n%s", path, want, err, status)
			}
		}
	}
	var st unix.Stat_t
	if err := unix.Stat(threads[0], &st); err != nil || st.Uid != 0 {
		t.Errorf("process is dumpable: its /proc files belong to %d, %v", st.Uid, err)
	}
	parent.Close()
	if err := cmd.Wait(); err == nil || !strings.Contains(err.Error(), "killed") {
		t.Errorf("Wait() after the parent exited = %v, want SIGKILL", err)
	}
}
