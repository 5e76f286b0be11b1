package node_test

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"trivet/node/traffic/steal"
	"trivet/test/fakemanager"
	"trivet/test/wait"
)

// launch runs the node as a process of its own, which can put another program in its
// place.
func (r *rig) launch() *exec.Cmd {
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
		_ = cmd.Process.Signal(syscall.SIGTERM) // it may have ended
		if err := cmd.Wait(); err != nil {
			r.t.Errorf("the node ended with %v", err)
		}
		if r.t.Failed() {
			text, _ := os.ReadFile(log.Name())
			r.t.Logf("the node says:\n%s", text)
		}
	})
	return cmd
}

// replace sends a signal to the holder and waits for another traffic process to serve.
func (r *rig) replace(holder *exec.Cmd, sig syscall.Signal) {
	r.t.Helper()
	pid := r.trafficPID()
	if err := holder.Process.Signal(sig); err != nil {
		r.t.Fatal(err)
	}
	r.awaitTraffic(pid)
}

// talkPause is between two rounds of a talk, and between two visitors: many of them must
// not keep the machine so busy that the node's processes count as hanging.
const talkPause = 50 * time.Millisecond

// talk is a connection that says random bytes and wants them back, until it is told to
// stop.
type talk struct {
	rounds atomic.Int64
	stop   chan struct{}
	ended  chan error
}

func startTalk(c net.Conn, seed uint64) *talk {
	x := &talk{stop: make(chan struct{}), ended: make(chan error, 1)}
	go func() { x.ended <- x.run(c, seed) }()
	return x
}

func (x *talk) run(c net.Conn, seed uint64) error {
	defer c.Close()
	if err := c.SetDeadline(time.Time{}); err != nil {
		return err
	}
	random := rand.NewChaCha8([32]byte{byte(seed), byte(seed >> 8)})
	said, heard := make([]byte, 8<<10), make([]byte, 8<<10)
	for {
		select {
		case <-x.stop:
			if err := c.(*net.TCPConn).CloseWrite(); err != nil {
				return err
			}
			if n, err := io.Copy(io.Discard, c); n > 0 || err != nil {
				return fmt.Errorf("at the end came %d bytes, %w", n, err)
			}
			return nil
		default:
		}
		_, _ = random.Read(said) // never fails
		if _, err := c.Write(said); err != nil {
			return fmt.Errorf("in round %d: %w", x.rounds.Load()+1, err)
		}
		if _, err := io.ReadFull(c, heard); err != nil {
			return fmt.Errorf("in round %d: %w", x.rounds.Load()+1, err)
		}
		if !bytes.Equal(said, heard) {
			return fmt.Errorf("in round %d other bytes came back: %x, not %x", x.rounds.Load()+1, sha256.Sum256(heard), sha256.Sum256(said))
		}
		x.rounds.Add(1)
		time.Sleep(talkPause)
	}
}

// goOn waits until all have said something more than now.
func (r *rig) goOn(talks []*talk) {
	r.t.Helper()
	before := make([]int64, len(talks))
	for i, x := range talks {
		before[i] = x.rounds.Load()
	}
	wait.Until(r.t, "all connections to say more", func() bool {
		for i, x := range talks {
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

func (r *rig) talks(n int, with string) []*talk {
	r.t.Helper()
	out := make([]*talk, n)
	for i := range out {
		c, err := r.dial(4)
		if err != nil {
			r.t.Fatal(err)
		}
		if got := read(c); got != with {
			r.t.Fatalf("visitor was answered %q, want %q", got, with)
		}
		out[i] = startTalk(c, uint64(i))
	}
	return out
}

// givenUp are connections that were taken for the owner of the intercept, who did not
// answer, and that the node has passed to the app.
func (r *rig) givenUp(n int) []*talk {
	r.t.Helper()
	r.manager.OnTunnel(fakemanager.Silent)
	defer r.laptop()
	conns := make([]net.Conn, n)
	for i := range conns {
		c, err := r.dial(4)
		if err != nil {
			r.t.Fatal(err)
		}
		conns[i] = c
	}
	out := make([]*talk, n)
	for i, c := range conns { // all wait at the same time
		if got := read(c); got != "app" {
			r.t.Fatalf("visitor was answered %q", got)
		}
		out[i] = startTalk(c, uint64(i))
	}
	return out
}

// TestUpgradesBreakNoConnection: neither those that go to the owner of an intercept nor
// those that the node passes to the app, and nobody who comes meanwhile notices.
func TestUpgradesBreakNoConnection(t *testing.T) {
	t.Parallel()
	redirected := func(t *testing.T) *rig { return newPodWith(t, steal.NameNFTables, greetingApp) }
	for name, rigOf := range map[string]func(*testing.T) *rig{"stolen": newPod, "redirected": redirected, "in front": newFront} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			const each = 15
			r := rigOf(t)
			r.laptop()
			holder := r.launch()
			r.awaitAnswer("app")
			all := r.talks(each, "app")
			r.intercept()
			all = append(all, r.talks(each, "laptop")...)
			all = append(all, r.givenUp(each/3)...)

			var visits atomic.Int64
			stop := make(chan struct{})
			var visitors sync.WaitGroup
			visitors.Go(func() {
				for {
					select {
					case <-stop:
						return
					default:
					}
					if got := r.answer(4); got != "laptop" {
						t.Errorf("a visitor after %d others was answered %q", visits.Load(), got)
						return
					}
					visits.Add(1)
					time.Sleep(talkPause)
				}
			})
			for round, sig := range []syscall.Signal{syscall.SIGUSR2, syscall.SIGUSR1, syscall.SIGUSR2} {
				r.goOn(all)
				r.replace(holder, sig)
				seen := visits.Load()
				wait.Until(r.t, "visitors of the next process", func() bool { return visits.Load() > seen+2 || t.Failed() })
				all = append(all, r.talks(each/3, "laptop")...)
				t.Logf("after replacement %d there are %d connections and were %d visitors", round+1, len(all), visits.Load())
			}
			r.goOn(all)
			close(stop)
			visitors.Wait()
			if _, metrics := r.admin("/metrics"); !strings.Contains(metrics, "trivet_node_traffic_retired 3") {
				t.Error("three processes keep their connections, which the metrics do not say")
			}
			for _, x := range all {
				close(x.stop)
			}
			var problems []error
			for i, x := range all {
				if err := <-x.ended; err != nil {
					problems = append(problems, fmt.Errorf("connection %d: %w", i, err))
				}
			}
			if err := errors.Join(problems...); err != nil {
				t.Error(err)
			}
			if log := r.manager.State().Log; slices.Contains(log, "depart "+session) {
				t.Errorf("the agent's session was given up: %v", log)
			}
		})
	}
}

func TestRetiredProcessesEndWhenNothingIsOpen(t *testing.T) {
	t.Parallel()
	r := newFront(t)
	r.laptop()
	holder := r.launch()
	r.awaitAnswer("app")
	r.intercept()
	talks := r.talks(1, "laptop")
	first := r.trafficPID()
	r.replace(holder, syscall.SIGUSR2)
	r.goOn(talks)
	if isGone(first) {
		t.Fatal("the process that has the connection has ended")
	}
	close(talks[0].stop)
	if err := <-talks[0].ended; err != nil {
		t.Error(err)
	}
	wait.Until(r.t, "the end of the first process", func() bool { return isGone(first) })
}

// TestUpgradeToWhatDoesNotWorkIsRefused: the node goes on as it was.
func TestUpgradeToWhatDoesNotWorkIsRefused(t *testing.T) {
	t.Parallel()
	r := newFront(t)
	r.laptop()
	holder := r.launch()
	r.awaitAnswer("app")
	r.intercept()
	talks := r.talks(1, "laptop")
	pid := r.trafficPID()
	raw, err := os.ReadFile(r.config)
	if err != nil {
		t.Fatal(err)
	}
	refused := func(what string) {
		t.Helper()
		if err := holder.Process.Signal(syscall.SIGUSR2); err != nil {
			t.Fatal(err)
		}
		wait.Until(r.t, "the refusal because of "+what, func() bool {
			log, err := os.ReadFile(filepath.Join(r.dir, "node.log"))
			return err == nil && strings.Contains(string(log), "upgrade failed") && strings.Contains(string(log), what)
		})
		r.goOn(talks)
		if now := r.trafficPID(); now != pid {
			t.Errorf("process %d has taken the place of %d", now, pid)
		}
	}
	if err := os.WriteFile(r.config, append(slices.Clone(raw), "nonsense: 1\n"...), 0o600); err != nil {
		t.Fatal(err)
	}
	refused("nonsense")
	moved := bytes.Replace(raw, []byte("stateDir: state"), []byte("stateDir: elsewhere"), 1)
	if err := os.WriteFile(r.config, moved, 0o600); err != nil || bytes.Equal(moved, raw) {
		t.Fatalf("%v in %s", err, raw)
	}
	refused("stateDir has changed")
	if err := os.WriteFile(r.config, raw, 0o600); err != nil {
		t.Fatal(err)
	}
	r.replace(holder, syscall.SIGUSR2)
	r.goOn(talks)
	close(talks[0].stop)
	if err := <-talks[0].ended; err != nil {
		t.Error(err)
	}
}
