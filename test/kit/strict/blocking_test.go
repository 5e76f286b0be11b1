//go:build linux

package strict_test

import (
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"trivet/internal/runtime/bughook"
	"trivet/internal/runtime/panics"
	"trivet/test/kit/strict"
	"trivet/test/kit/wait"
)

// collect redirects the findings and returns a function that reads them.
func collect(t *testing.T) (findings func() string) {
	path := filepath.Join(t.TempDir(), "report")
	t.Setenv(strict.ReportEnv, path)
	t.Cleanup(strict.AwaitSample)
	return func() string {
		text, _ := os.ReadFile(path) // created by the first finding
		return string(text)
	}
}

func TestBlockersAreFound(t *testing.T) {
	// The keys are the functions that the findings must name.
	for want, plant := range map[string]func(*testing.T) (block, release func()){
		"runtime.chanrecv": func(*testing.T) (func(), func()) {
			c := make(chan int)
			return func() { <-c }, func() { close(c) }
		},
		"runtime.chansend": func(*testing.T) (func(), func()) {
			c := make(chan int)
			return func() { c <- 1 }, func() { <-c }
		},
		"runtime.selectgo": func(t *testing.T) (func(), func()) {
			c := make(chan int)
			return func() {
				select {
				case <-c:
				case <-t.Context().Done():
				}
			}, func() { close(c) }
		},
		"sync.(*WaitGroup).Wait": func(*testing.T) (func(), func()) {
			var wg sync.WaitGroup
			wg.Add(1)
			return wg.Wait, wg.Done
		},
		"sync.(*Cond).Wait": func(*testing.T) (func(), func()) {
			c := sync.NewCond(new(sync.Mutex))
			c.L.Lock()
			return c.Wait, c.Signal
		},
		"runtime.netpollblock": func(t *testing.T) (func(), func()) {
			r, w := pipe(t)
			return func() { _, _ = io.ReadAll(r) }, func() { w.Close() }
		},
		"syscall.Syscall": func(t *testing.T) (func(), func()) {
			r, w := pipe(t)
			fd := int(r.Fd()) // makes the descriptor blocking
			return func() { _, _ = syscall.Read(fd, make([]byte, 1)) }, func() { w.Close() }
		},
	} {
		t.Run(want, func(t *testing.T) {
			findings := collect(t)
			block, release := plant(t)
			var wg sync.WaitGroup
			defer wg.Wait()
			defer release()
			wg.Go(func() { strict.Run(block) })
			wait.Until(t, "a finding", func() bool { return strings.Contains(findings(), want) })
		})
	}
}

func pipe(t *testing.T) (r, w *os.File) {
	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { r.Close() })
	return r, w
}

func TestSleepInABubbleIsFound(t *testing.T) {
	findings := collect(t)
	synctest.Test(t, func(*testing.T) { strict.Run(func() { time.Sleep(time.Second) }) })
	if got := findings(); strings.Count(got, "time.Sleep") != 1 {
		t.Errorf("findings = %q, want one for time.Sleep", got)
	}
}

func TestAssert(t *testing.T) {
	findings := collect(t)
	bughook.MayBlock()
	var lock sync.Mutex
	lock.Lock()
	strict.Run(func() {
		go func() {
			bughook.MayBlock() // like a worker
			lock.Unlock()
		}()
		lock.Lock()
	})
	if got := findings(); got != "" {
		t.Fatalf("bughook.MayBlock() outside Run found:\n%s", got)
	}
	strict.Run(func() { bughook.MayBlock() })
	if got := findings(); !strings.Contains(got, "TestAssert") {
		t.Errorf("findings = %q, want the caller of bughook.MayBlock", got)
	}
}

// stalledWriter blocks until it is closed.
type stalledWriter chan struct{}

func (w stalledWriter) Write(p []byte) (int, error) {
	<-w
	return len(p), nil
}

func TestSlowCallsAreNotFindings(t *testing.T) {
	findings := collect(t)
	end := make(stalledWriter)
	var lock sync.Mutex
	lock.Lock()
	var started, ended sync.WaitGroup
	for _, slow := range []func(){
		func() { slog.New(slog.NewTextHandler(end, nil)).Info("stalled") },
		lock.Lock,
		func() { // starved of CPU
			for {
				select {
				case <-end:
					return
				default:
					runtime.Gosched()
				}
			}
		},
	} {
		started.Add(1)
		ended.Go(func() {
			strict.Run(func() {
				started.Done()
				slow()
			})
		})
	}
	started.Wait()
	for range 100 {
		strict.Sample()
	}
	close(end)
	lock.Unlock()
	ended.Wait()
	if got := findings(); got != "" {
		t.Errorf("unexpected findings:\n%s", got)
	}
}

func TestOnlyUnplantedPanicsAreFound(t *testing.T) {
	findings := collect(t)
	_ = panics.Catch(func() { panic(strict.Planted) })
	if got := findings(); got != "" {
		t.Errorf("a planted panic was reported:\n%s", got)
	}
	_ = panics.Catch(func() { panic("a bug") })
	if got := findings(); !strings.Contains(got, "a bug") || !strings.Contains(got, t.Name()) {
		t.Errorf("findings = %q, want the panic and its stack", got)
	}
}
