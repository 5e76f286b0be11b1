//go:build linux

package node_test

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"trivet/test/kit/fakemanager"
	"trivet/test/kit/wait"
)

// launch runs the node in a separate process, so that it can be reloaded.
func (r *fixture) launch() *exec.Cmd {
	r.t.Helper()
	log, err := os.Create(filepath.Join(r.dir, "node.log"))
	if err != nil {
		r.t.Fatal(err)
	}
	cmd := exec.Command(os.Args[0], nodeArg, r.config)
	cmd.Stdout, cmd.Stderr = log, log
	if err := cmd.Start(); err != nil {
		r.t.Fatal(err)
	}
	r.t.Cleanup(func() {
		defer log.Close()
		if cmd.ProcessState == nil { // otherwise the test has waited for it
			_ = cmd.Process.Signal(syscall.SIGTERM) // it may have exited already
			if err := cmd.Wait(); err != nil {
				r.t.Errorf("node exited with %v", err)
			}
		}
		if r.t.Failed() {
			text, _ := os.ReadFile(log.Name())
			r.t.Logf("node log:\n%s", text)
		}
	})
	return cmd
}

// reload signals the supervisor and waits for a new active traffic process.
func (r *fixture) reload(sup *exec.Cmd) {
	r.t.Helper()
	pid := r.trafficPID()
	if err := sup.Process.Signal(syscall.SIGUSR2); err != nil {
		r.t.Fatal(err)
	}
	r.awaitTraffic(pid)
}

// echoInterval paces the load, which could otherwise cause heartbeat timeouts.
const echoInterval = 50 * time.Millisecond

// An echoStream sends random data and verifies the echo until it is stopped.
type echoStream struct {
	rounds atomic.Int64
	stop   chan struct{}
	ended  chan error
}

func startEchoStream(c net.Conn, seed uint64) *echoStream {
	x := &echoStream{stop: make(chan struct{}), ended: make(chan error, 1)}
	go func() { x.ended <- x.run(c, seed) }()
	return x
}

func (x *echoStream) run(c net.Conn, seed uint64) error {
	defer c.Close()
	if err := c.SetDeadline(time.Time{}); err != nil {
		return err
	}
	random := rand.NewChaCha8([32]byte{byte(seed), byte(seed >> 8)})
	sent, received := make([]byte, 8<<10), make([]byte, 8<<10)
	for {
		select {
		case <-x.stop:
			if err := c.(*net.TCPConn).CloseWrite(); err != nil {
				return err
			}
			if n, err := io.Copy(io.Discard, c); n > 0 || err != nil {
				return fmt.Errorf("read %d trailing bytes: %w", n, err)
			}
			return nil
		default:
		}
		_, _ = random.Read(sent) // never fails
		if _, err := c.Write(sent); err != nil {
			return fmt.Errorf("in round %d: %w", x.rounds.Load()+1, err)
		}
		if _, err := io.ReadFull(c, received); err != nil {
			return fmt.Errorf("in round %d: %w", x.rounds.Load()+1, err)
		}
		if !bytes.Equal(sent, received) {
			return fmt.Errorf("round %d: echo hash = %x, want %x", x.rounds.Load()+1, sha256.Sum256(received), sha256.Sum256(sent))
		}
		x.rounds.Add(1)
		time.Sleep(echoInterval)
	}
}

// awaitProgress waits until every stream has completed another full round.
func (r *fixture) awaitProgress(streams []*echoStream) {
	r.t.Helper()
	before := make([]int64, len(streams))
	for i, x := range streams {
		before[i] = x.rounds.Load()
	}
	wait.Until(r.t, "progress on all connections", func() bool {
		for i, x := range streams {
			select {
			case err := <-x.ended:
				r.t.Fatalf("connection %d ended: %v", i, err)
			default:
			}
			if x.rounds.Load() < before[i]+2 {
				return false
			}
		}
		return true
	})
}

func (r *fixture) openStreams(n int, greeting string) []*echoStream {
	r.t.Helper()
	out := make([]*echoStream, n)
	for i := range out {
		c, err := r.dial(4)
		if err != nil {
			r.t.Fatal(err)
		}
		if got := readGreeting(c); got != greeting {
			r.t.Fatalf("greeting = %q, want %q", got, greeting)
		}
		out[i] = startEchoStream(c, uint64(i))
	}
	return out
}

// openFallbackStreams opens connections that are stolen, time out and fall back to
// the application.
func (r *fixture) openFallbackStreams(n int) []*echoStream {
	r.t.Helper()
	r.manager.OnTunnel(fakemanager.Silent)
	defer r.serveLaptop()
	conns := make([]net.Conn, n)
	for i := range conns {
		c, err := r.dial(4)
		if err != nil {
			r.t.Fatal(err)
		}
		conns[i] = c
	}
	out := make([]*echoStream, n)
	for i, c := range conns { // the timeouts overlap
		if got := readGreeting(c); got != "app" {
			r.t.Fatalf("unexpected greeting %q", got)
		}
		out[i] = startEchoStream(c, uint64(i))
	}
	return out
}

func TestRetiredProcessExitsWhenDrained(t *testing.T) {
	t.Parallel()
	r := newProxyFixture(t)
	r.serveLaptop()
	sup := r.launch()
	r.awaitGreeting("app")
	r.intercept()
	streams := r.openStreams(1, "laptop")
	first := r.trafficPID()
	r.reload(sup)
	r.awaitProgress(streams)
	if hasExited(first) {
		t.Fatal("retired process exited with a connection open")
	}
	close(streams[0].stop)
	if err := <-streams[0].ended; err != nil {
		t.Error(err)
	}
	wait.Until(r.t, "the retired process to exit", func() bool { return hasExited(first) })
}

func TestFailedReloadKeepsNode(t *testing.T) {
	t.Parallel()
	r := newProxyFixture(t)
	r.serveLaptop()
	sup := r.launch()
	r.awaitGreeting("app")
	r.intercept()
	streams := r.openStreams(1, "laptop")
	pid := r.trafficPID()
	raw, err := os.ReadFile(r.config)
	if err != nil {
		t.Fatal(err)
	}
	rejections := 0
	expectRejection := func(reason string) {
		t.Helper()
		rejections++
		if err := sup.Process.Signal(syscall.SIGUSR2); err != nil {
			t.Fatal(err)
		}
		wait.Until(r.t, "a rejection mentioning "+reason, func() bool {
			log, err := os.ReadFile(filepath.Join(r.dir, "node.log"))
			return err == nil && strings.Count(string(log), "upgrade failed") == rejections && strings.Contains(string(log), reason)
		})
		r.awaitProgress(streams)
		if now := r.trafficPID(); now != pid {
			t.Errorf("traffic PID = %d, want %d", now, pid)
		}
	}
	if err := os.WriteFile(r.config, append(slices.Clone(raw), "nonsense: 1\n"...), 0o600); err != nil {
		t.Fatal(err)
	}
	expectRejection("nonsense")
	moved := bytes.Replace(raw, []byte("stateDir: state"), []byte("stateDir: elsewhere"), 1)
	if err := os.WriteFile(r.config, moved, 0o600); err != nil || bytes.Equal(moved, raw) {
		t.Fatalf("%v in %s", err, raw)
	}
	expectRejection("stateDir has changed")
	if err := os.WriteFile(r.config, bytes.Replace(raw, []byte("steal: proxy"), []byte("steal: auto"), 1), 0o600); err != nil {
		t.Fatal(err)
	}
	expectRejection("steal has changed")
	if err := os.WriteFile(r.config, raw, 0o600); err != nil {
		t.Fatal(err)
	}
	r.reload(sup)
	r.awaitProgress(streams)
	close(streams[0].stop)
	if err := <-streams[0].ended; err != nil {
		t.Error(err)
	}
}

// A service manager watches only the first process, which must share the fate of the daemon
// that a reload has started.
func TestReloadedNodeEndsAsOne(t *testing.T) {
	t.Parallel()
	for _, victim := range []string{"first", "successor"} {
		t.Run(victim, func(t *testing.T) {
			t.Parallel()
			r := newProxyFixture(t)
			sup := r.launch()
			r.awaitGreeting("app")
			r.reload(sup)
			traffic := r.trafficPID()
			if victim == "first" {
				kill(t, sup.Process.Pid)
			} else {
				kill(t, parentOf(t, traffic))
			}
			if err := sup.Wait(); err == nil {
				t.Error("the first process exited with status 0")
			}
			wait.Until(t, "the traffic process to exit", func() bool { return hasExited(traffic) })
		})
	}
}

func parentOf(t *testing.T, pid int) int {
	t.Helper()
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	if err != nil {
		t.Fatal(err)
	}
	_, rest, _ := strings.Cut(string(status), "\nPPid:")
	parent, err := strconv.Atoi(strings.Fields(rest)[0])
	if err != nil || parent <= 1 {
		t.Fatalf("parent of %d = %d, %v", pid, parent, err)
	}
	return parent
}
