//go:build e2e

package profiler

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/prometheus/procfs"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/durationpb"

	"trivet/internal/actor"
	"trivet/internal/errs"
	"trivet/internal/rows/stackprof"
	"trivet/node/observe/pods"
	profilev1 "trivet/proto/trivet/profile/v1"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

type fixture struct {
	*Profiler
	// latest is the command of the latest worker, and started their number.
	latest  atomic.Pointer[exec.Cmd]
	started atomic.Int32
	pids    map[string]int
}

// start runs each shell command as a workload. A command has its own PID and mount
// namespaces, and /mnt, which it starts in, holds a copy of the directory files.
func start(t *testing.T, files string, commands map[string]string) *fixture {
	t.Helper()
	needs.Root(t)
	needs.Programs(t, "setpriv", "unshare", "prlimit")
	f, workloads := &fixture{pids: make(map[string]int)}, "workloads:"
	for name, command := range commands {
		cmd := exec.Command("sh", "-ec", `mount -t tmpfs none /mnt; mount -t proc proc /proc; cp -r "$0"/. /mnt; cd /mnt; `+command, files)
		cmd.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWPID, Unshareflags: syscall.CLONE_NEWNS}
		cmd.Stderr = t.Output()
		check(t, cmd.Start())
		t.Cleanup(func() { _, _ = cmd.Process.Kill(), cmd.Wait() })
		f.pids[name] = cmd.Process.Pid
		workloads += fmt.Sprintf("\n- {namespace: shop, name: %s, pods: [{name: %[1]s-0, netns: /proc/self/ns/net, ip: 10.0.0.%d, "+
			"containers: [{name: app, pid: %d}]}]}",
			name, len(f.pids), cmd.Process.Pid)
	}
	file := filepath.Join(t.TempDir(), "workloads.yaml")
	check(t, os.WriteFile(file, []byte(workloads), 0o600))
	logger := slog.New(slog.NewTextHandler(t.Output(), nil))
	actors := actor.NewSystem(actor.Options{Logger: logger})
	t.Cleanup(func() { check(t, actors.Shutdown(context.Background())) })
	var err error
	command := func() *exec.Cmd {
		cmd := exec.Command("prlimit", "--memlock=65536", "unshare", "--cgroup", "setpriv", "--bounding-set="+chartCapabilities, os.Args[0], workerArg)
		cmd.Env = []string{"PATH=" + os.Getenv("PATH")}
		f.latest.Store(cmd)
		f.started.Add(1)
		return cmd
	}
	f.Profiler, err = New("profiler", Config{
		Pods: pods.New(pods.Config{Node: "node", WorkloadsFile: file}), Actors: actors, Logger: logger, Command: command,
	})
	check(t, err)
	t.Cleanup(f.Close)
	return f
}

func (f *fixture) awaitCPU(t *testing.T, name string, cpu time.Duration) {
	t.Helper()
	wait.For(t, timeout, name+" has warmed up", func() error {
		p, err := procfs.NewProc(f.pids[name])
		if err != nil {
			return err
		}
		stat, err := p.Stat()
		if err == nil && stat.CPUTime() < cpu.Seconds() {
			err = fmt.Errorf("%s has run for %.2f s", stat.Comm, stat.CPUTime())
		}
		return err
	})
}

// A program is a shell command, and what its profile must show.
type program struct {
	command string
	wants   []want
}

// A want is a pattern that a share of the lines of [fold] must match. With the share warned, it is
// the pattern of a warning. Otherwise there must be no warning about a runtime.
type want struct {
	pattern string
	percent int
}

const warned = -1

func TestPrograms(t *testing.T) {
	needs.Root(t)
	needs.Programs(t, "gcc", "objcopy", "go", "javac", "java", "node", "/usr/bin/python3", "sqlite3", "xz")
	files := t.TempDir()
	if out, err := exec.Command("sh", "testdata/build.sh", files).CombinedOutput(); err != nil {
		t.Fatalf("build: %v: %s", err, out)
	}
	const entry = `^[^;]*;[^;[]*;__libc_start_main;`
	checkPrograms(t, files, map[string]program{
		"fp":     {"./cart-fp", []want{{";main;serve;add_prices", 90}}},
		"nofp":   {"./cart-nofp", []want{{";main;serve;add_prices", 90}, {" <- add_prices$", 80}}},
		"split":  {"./cart-split", []want{{";main;serve;add_prices", 90}}},
		"thread": {"./cart-nofp thread", []want{{";work;serve;add_prices", 90}}},
		"go":     {"./cart-go", []want{{";runtime.main;main.main;main.serve;main.add_prices", 90}}},
		"node":   {"node cart.js", []want{{`;add_prices \(cart.js\)`, 90}}},
		"java":   {"java -XX:+UseSerialGC -XX:-UsePerfData Cart", []want{{`;Cart.main \(Cart.java\);Cart.add_prices \(Cart.java\)`, 90}}},
		"python": {"/usr/bin/python3 cart.py", []want{{`;<module> \(cart.py\);add_prices \(cart.py\)`, 90}, {entry, 95}}},
		"xz":     {"xz -T1 </dev/urandom >/dev/null", []want{{entry, 95}, {";lzma_code", 50}}},
		"sqlite": {
			`sqlite3 :memory: 'WITH RECURSIVE n(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n) SELECT max(hex(i)) FROM n'`,
			[]want{{entry + ".*sqlite3_step", 95}},
		},
	})
}

func TestCallers(t *testing.T) {
	needs.Root(t)
	needs.Programs(t, "go", "javac", "java", "node", "/usr/bin/python3", "perl")
	files := t.TempDir()
	const build = `cp -r . "$0"; javac -d "$0" Shop.java; cd go; export CGO_ENABLED=0
		go build -trimpath -o "$0/shop"; go build -trimpath -ldflags='-s -w -buildid=' -o "$0/stripped"`
	cmd := exec.Command("sh", "-ec", build, files)
	cmd.Dir = "testdata/callers"
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("build: %v: %s", err, out)
	}
	checkPrograms(t, files, map[string]program{
		"go":       {"./shop main", []want{{`sha256.* <- main.priceBasket$`, 80}}},
		"stripped": {"./stripped", []want{{`sha256.* <- shop/basket.Price$`, 80}}},
		"python":   {"/usr/bin/python3 shop.py", []want{{`\(copy.py\).* <- price_basket \(shop.py\)$`, 50}}},
		// V8 may inline priceBasket.
		"node": {"node shop.js", []want{{`inspect.* <- \S+ \(shop.js\)$`, 50}}},
		"java": {"java -XX:+UseSerialGC -XX:-UsePerfData -XX:TieredStopAtLevel=1 Shop", []want{{`java.math.* <- Shop.priceBasket \(Shop.java\)$`, 50}}},
		"perl": {"perl shop.pl", []want{{`\(Wrap.pm\).* <- Shop::price_basket \(shop.pl\)$`, 80}}},
		// The library would know an identical copy by its content.
		"renamed": {
			`sh -c 'cp /usr/bin/python3 app; echo >>app; exec ./app shop.py'`,
			[]want{{`^the Python functions in pod renamed-0 could not be read: app: .*python3.N`, warned}},
		},
	})
}

func TestMoreRuntimes(t *testing.T) {
	needs.Proof(t)
	needs.Programs(t, "ruby", "php", "luajit", "pwsh")
	files, err := filepath.Abs("testdata/callers")
	check(t, err)
	checkPrograms(t, files, map[string]program{
		// Debian's Ruby is stripped.
		"ruby": {"ruby shop.rb", []want{{`add_tax \(tax.rb\).* <- .*price_basket \(shop.rb\)$`, 40}}},
		"php":  {"php shop.php", []want{{`Tax\\add \(tax.php\).* <- Shop\\Cart\\price_basket \(shop.php\)$`, 80}}},
		// PowerShell is a self-contained .NET application. Shop.dll is smaller than a page.
		"dotnet": {
			"env HOME=/mnt POWERSHELL_TELEMETRY_OPTOUT=1 POWERSHELL_UPDATECHECK=Off DOTNET_SYSTEM_GLOBALIZATION_INVARIANT=1 pwsh shop.ps1",
			[]want{{`System.Num.* <- Shop.PriceBasket \(`, 20}}, // the JIT compiler has up to half
		},
		"lua": {"luajit -e 'while true do end'", []want{{`^the Lua functions in pod lua-0 could not be read: .*does not support`, warned}}},
	})
}

// checkPrograms runs the programs at once and profiles each. The samples of a program count from
// the first recording that shows what its first want asks for.
func checkPrograms(t *testing.T, files string, programs map[string]program) {
	t.Helper()
	commands := make(map[string]string)
	for name, p := range programs {
		commands[name] = "exec " + p.command
	}
	f := start(t, files, commands)
	for name := range programs {
		f.awaitCPU(t, name, 500*time.Millisecond)
	}
	var wg sync.WaitGroup
	for name, p := range programs {
		wg.Go(func() {
			// On a busy machine, enough samples take several recordings.
			var stacks, warnings []string
			for recording := 0; len(stacks) < 80; recording++ {
				resp, err := f.Record(t.Context(), request(name, 2*time.Second))
				if err != nil || !slices.Equal(resp.GetPods(), []string{name + "-0"}) {
					t.Errorf("%s: Record = %v, %v; want its pod", name, resp, err)
					return
				}
				got := fold(resp)
				// A starved worker needs some recordings to read ten programs, and some start slowly.
				starting := p.wants[0].percent != warned && !slices.ContainsFunc(got, regexp.MustCompile(p.wants[0].pattern).MatchString)
				loading := starting || strings.Contains(strings.Join(got, "\n"), stackprof.FrameNoStack)
				if !loading || len(stacks) > 0 || recording >= 15 {
					stacks, warnings = append(stacks, got...), append(warnings, resp.GetWarnings()...)
				}
			}
			_ = syscall.Kill(f.pids[name], syscall.SIGSTOP) // leaves the CPU to the others
			if w := p.wants[0]; w.percent == warned {
				if !slices.ContainsFunc(warnings, regexp.MustCompile(w.pattern).MatchString) {
					t.Errorf("%s: got the warnings %q, want %s", name, warnings, w.pattern)
				}
				return
			}
			if strings.Contains(fmt.Sprint(warnings), "could not be read") {
				t.Errorf("%s: got the warnings %q", name, warnings)
			}
			for _, w := range p.wants {
				others := slices.DeleteFunc(slices.Clone(stacks), regexp.MustCompile(w.pattern).MatchString)
				t.Logf("%s: %d of %d samples match %s", name, len(stacks)-len(others), len(stacks), w.pattern)
				if 100*len(others) > (100-w.percent)*len(stacks) {
					t.Errorf("%s: want %d%%; some of the others:\n%s", name, w.percent, strings.Join(others[:min(len(others), 10)], "\n"))
				}
			}
		})
	}
	wg.Wait()
	if n := f.started.Load(); n != 1 {
		t.Errorf("the recordings used %d workers, want 1", n)
	}
}

func TestShortProcessesAreCounted(t *testing.T) {
	f := start(t, t.TempDir(), map[string]string{"forks": "while :; do /bin/true; done", "idle": "exec sleep 600"})
	wait.For(t, timeout, "a sample of a short process", func() error {
		resp, err := f.Record(t.Context(), request("forks", time.Second))
		check(t, err)
		if stacks := fold(resp); !slices.Contains(stacks, "true;"+stackprof.FrameNoStack) {
			return fmt.Errorf("got %q", stacks)
		}
		return nil
	})
	resp, err := f.Record(t.Context(), request("idle", time.Second))
	if err != nil || len(resp.GetSamples()) > 0 || len(resp.GetPods()) != 1 {
		t.Errorf("Record of an idle workload = %v, %v; want its pod and no samples", resp, err)
	}
}

func TestLeasedProgramIsNotRead(t *testing.T) {
	needs.Programs(t, "/usr/bin/python3")
	const script = `
import fcntl, mmap, os, signal
signal.signal(signal.SIGIO, signal.SIG_IGN)
fd = os.open("true", os.O_RDONLY)
code = mmap.mmap(fd, 0, mmap.MAP_PRIVATE, mmap.PROT_READ | mmap.PROT_EXEC)
fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_WRLCK)
while True: pass`
	f := start(t, t.TempDir(), map[string]string{"hostile": "cp /bin/true .; exec /usr/bin/python3 -c '" + script + "'"})
	f.awaitCPU(t, "hostile", 300*time.Millisecond)
	wait.For(t, timeout, "a warning", func() error {
		resp, err := f.Record(t.Context(), request("hostile", time.Second))
		check(t, err)
		if !strings.Contains(fmt.Sprint(resp.GetWarnings()), "leased") {
			return fmt.Errorf("got %v", resp)
		}
		return nil
	})
}

func TestWorkerLifecycle(t *testing.T) {
	f := start(t, t.TempDir(), map[string]string{"idle": "exec sleep 600"})
	f.keepWarm = time.Hour
	record := func(wantWorkers int32) {
		t.Helper()
		_, err := f.Record(t.Context(), request("idle", time.Second))
		if n := f.started.Load(); err != nil || n != wantWorkers {
			t.Fatalf("Record: %v after %d workers, want %d", err, n, wantWorkers)
		}
	}
	record(1)
	record(1)

	failed := make(chan error)
	go func() {
		_, err := f.Record(t.Context(), request("idle", maxDuration))
		failed <- err
	}()
	wait.Until(t, "the recording has begun", func() bool {
		_, next := f.plan()
		return len(f.list()) > 0 && next == pollInterval
	})
	check(t, f.latest.Load().Process.Kill())
	if err := <-failed; errs.Code(err) != codes.Unavailable || !strings.Contains(err.Error(), "killed") {
		t.Errorf("Record while the worker is killed: %v", err)
	}
	record(2)
}

func TestStalledWorkerCostsOnlyItsNamespace(t *testing.T) {
	f := start(t, t.TempDir(), map[string]string{"idle": "exec sleep 600"})
	pool := NewPool(f.cfg)
	defer pool.Close()
	hostile, failed := request("idle", maxDuration), make(chan error)
	hostile.Namespace = "mallory"
	go func() {
		_, err := pool.Record(t.Context(), hostile)
		failed <- err
	}()
	wait.Until(t, "the recording has begun", func() bool {
		m, _, err := pool.acquire(hostile.Namespace)
		check(t, err)
		_, next := m.plan()
		return len(m.list()) > 0 && next == pollInterval
	})
	stalled := f.latest.Load().Process
	check(t, stalled.Signal(syscall.SIGSTOP))
	if _, err := pool.Record(t.Context(), request("idle", time.Second)); err != nil {
		t.Errorf("another namespace's profile: %v", err)
	}
	check(t, stalled.Kill())
	if err := <-failed; errs.Code(err) != codes.Unavailable {
		t.Errorf("the profile of the failed worker: %v", err)
	}
}

func TestUnusedWorkerStops(t *testing.T) {
	f := start(t, t.TempDir(), map[string]string{"idle": "exec sleep 600"})
	f.keepWarm = time.Millisecond
	_, err := f.Record(t.Context(), request("idle", time.Second))
	check(t, err)
	wait.Until(t, "the worker has exited", func() bool { return errors.Is(f.latest.Load().Process.Signal(syscall.Signal(0)), os.ErrProcessDone) })
}

func TestOneProcess(t *testing.T) {
	needs.Programs(t, "gcc")
	files := t.TempDir()
	check(t, exec.Command("gcc", "-O1", "-o", filepath.Join(files, "cart"), "testdata/cart.c").Run())
	f := start(t, files, map[string]string{"cart": "exec ./cart thread"})
	f.awaitCPU(t, "cart", 300*time.Millisecond)
	process, err := os.FindProcess(f.pids["cart"])
	check(t, err)
	threads, err := procfs.AllThreads(process.Pid)
	check(t, err)
	thread := threads[slices.IndexFunc(threads, func(p procfs.Proc) bool { return p.PID != process.Pid })]

	var resp *profilev1.RecordResponse
	done := make(chan error)
	go func() {
		var err error
		resp, err = f.Record(t.Context(), &profilev1.RecordRequest{Pid: uint32(thread.PID), Duration: durationpb.New(maxDuration)})
		done <- err
	}()
	wait.For(t, timeout, "the thread's function is named", func() error {
		f.mu.Lock()
		defer f.mu.Unlock()
		for r := range f.recordings {
			if _, named := r.frames["add_prices"]; named && r.elapsed > time.Second {
				return nil
			}
		}
		return errors.New("not yet")
	})
	check(t, process.Kill()) // it stays a zombie
	check(t, <-done)
	if warnings := fmt.Sprint(resp.GetWarnings()); !strings.Contains(warnings, "is a thread") || !strings.Contains(warnings, "ended after") {
		t.Errorf("got the warnings %s", warnings)
	}
}
