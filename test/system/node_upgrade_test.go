//go:build e2e

package system

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"trivet/internal/sys/fsutil"
	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

// TestConnectionsSurviveNodeUpgrades upgrades the node three times, breaking the
// carriers in between. Open connections must keep working, and every new connection
// must reach the intercepting client.
func TestConnectionsSurviveNodeUpgrades(t *testing.T) {
	c := harness.StartServers(t)
	c.NodeBinary = filepath.Join(c.Dir, "trivet")
	installBinary(t, c.NodeBinary)
	c.StartAppAndNode(t)
	i := c.StartIntercept(t, harness.InterceptOptions{Name: "main", LocalPort: harness.StartEcho(t)})
	i.Await(t, waitTimeout, "active", 0)
	c.AwaitDirect(t)
	active := i.Mark()

	const connsPerRound = 30
	all := []*harness.EchoConns{harness.StartEchoConns(t, connsPerRound, c.V4, c.V6)}
	awaitProgress := func() {
		t.Helper()
		for _, x := range all {
			x.AwaitProgress(t, 2*waitTimeout)
		}
	}
	// Stalled readers keep data in flight during every upgrade.
	ctx, gate := harness.Deadline(t, 4*waitTimeout), make(chan struct{})
	transfers := harness.StartStalledTransfers(ctx, gate, 8, 4<<20, c.V4, c.V6)
	if err := transfers.AwaitStarted(ctx); err != nil {
		t.Fatal(err)
	}
	prober := startEchoProber(c.V4, c.V6)
	defer func() { _ = prober.stop() }()
	supervisorPID := c.Node.PID()
	checkBrokenUpgrade(t, c)
	for _, disrupt := range []func(){
		func() { harness.BlockPort(t, c.DirectAddr) }, // force the relay path
		func() {
			if err := c.Dev.Servers[1].Kill(); err != nil {
				t.Fatal(err)
			}
		},
		func() { c.Restart(t, 1); harness.UnblockPort(t, c.DirectAddr) },
	} {
		awaitProgress()
		installBinary(t, c.NodeBinary)
		upgradeNode(t, c)
		disrupt()
		awaitProgress()
		prober.awaitProgress(t)
		all = append(all, harness.StartEchoConns(t, connsPerRound, c.V6, c.V4))
	}
	awaitProgress()
	close(gate)
	if _, err := transfers.Wait(); err != nil {
		t.Error(err)
	}
	if err := prober.stop(); err != nil {
		t.Errorf("new connection during the upgrades: %v", err)
	}
	if !c.Node.Running() || c.Node.PID() != supervisorPID {
		t.Error("the node supervisor exited or changed its PID")
	}
	for _, kind := range []string{"waiting", "no-agent", "failed", "active"} {
		if e := i.Events(kind, active); len(e) > 0 {
			t.Errorf("intercept did not stay active: %+v", e)
		}
	}

	// Deleting the intercept must also reset connections held by a draining traffic
	// process.
	last := openConn(t, c.V4)
	if _, err := last.Write([]byte("a")); err != nil {
		t.Fatal(err)
	}
	if _, err := io.ReadFull(last, make([]byte, 1)); err != nil {
		t.Fatal(err)
	}
	upgradeNode(t, c)
	for _, x := range all {
		if err := x.Finish(harness.Deadline(t, 2*waitTimeout)); err != nil {
			t.Error(err)
		}
	}
	if r := c.Trivet(t, harness.ClientContext, "stop", "main"); r.Code != 0 {
		t.Fatalf("%+v", r)
	}
	if err := last.SetReadDeadline(time.Now().Add(waitTimeout)); err != nil {
		t.Fatal(err)
	}
	if _, err := last.Read(make([]byte, 1)); !errors.Is(err, syscall.ECONNRESET) {
		t.Errorf("Read() after deleting the intercept = %v, want ECONNRESET", err)
	}
	c.WantSameState(t)
}

// TestConnectionsResumeAfterRollouts checks that the connections of terminating node
// daemons can still move to another path, which only the newest daemon listens on.
func TestConnectionsResumeAfterRollouts(t *testing.T) {
	c := harness.StartServers(t)
	c.Rollouts = true
	c.StartAppAndNode(t)
	c.StartIntercept(t, harness.InterceptOptions{Name: "main", LocalPort: harness.StartEcho(t)}).Await(t, waitTimeout, "active", 0)
	c.AwaitDirect(t)
	prober := startEchoProber(c.V4, c.V6)
	defer func() { _ = prober.stop() }()
	draining := map[*harness.Process]*harness.EchoConns{}
	for range 2 {
		old := c.Node
		draining[old] = harness.StartEchoConns(t, 4, c.V4, c.V6)
		draining[old].AwaitProgress(t, waitTimeout)
		c.StartNode(t, 0)
		if err := old.Signal(syscall.SIGTERM); err != nil {
			t.Fatal(err)
		}
		prober.awaitProgress(t)
	}
	if err := prober.stop(); err != nil {
		t.Errorf("new connection during the rollouts: %v", err)
	}
	harness.BlockPort(t, c.DirectAddr)
	for old, conns := range draining {
		conns.AwaitProgress(t, 2*waitTimeout)
		if err := conns.Finish(harness.Deadline(t, waitTimeout)); err != nil {
			t.Error(err)
		}
		if code, err := old.Wait(harness.Deadline(t, waitTimeout)); code != 0 || err != nil {
			t.Errorf("drained daemon: exit %d, %v", code, err)
		}
		if log := old.Stderr(); strings.Contains(log, "has opened another stream") {
			t.Errorf("two daemons competed for the node's stream:\n%s", log)
		}
	}
}

// installBinary replaces the file at path with a fresh copy of trivet.
func installBinary(t *testing.T, path string) {
	t.Helper()
	program, err := os.ReadFile(harness.Binary(t))
	if err != nil {
		t.Fatal(err)
	}
	writeExecutable(t, path, program)
}

func writeExecutable(t *testing.T, path string, program []byte) {
	t.Helper()
	if err := fsutil.WriteFile(path, program, 0o700); err != nil {
		t.Fatal(err)
	}
}

// checkBrokenUpgrade checks that the node rejects an upgrade to a broken binary.
func checkBrokenUpgrade(t *testing.T, c *harness.Cluster) {
	t.Helper()
	before := c.TrafficPID(t)
	writeExecutable(t, c.NodeBinary, []byte("#!/bin/sh\necho this is broken\nexit 0\n"))
	if err := c.Node.Signal(syscall.SIGUSR2); err != nil {
		t.Fatal(err)
	}
	wait.For(t, waitTimeout, "the node logs why the upgrade failed", func() error {
		if !strings.Contains(c.Node.Stderr(), "this is broken") {
			return errors.New("condition not met")
		}
		return nil
	})
	if now := c.TrafficPID(t); now != before {
		t.Errorf("traffic PID = %d, want %d", now, before)
	}
}

// upgradeNode triggers an upgrade and waits until a new traffic process is active.
func upgradeNode(t *testing.T, c *harness.Cluster) {
	t.Helper()
	before := c.TrafficPID(t)
	if err := c.Node.Signal(syscall.SIGUSR2); err != nil {
		t.Fatal(err)
	}
	wait.For(t, waitTimeout, "a new traffic process is active", func() error {
		if c.TrafficPID(t) == before {
			return errors.New("traffic PID is unchanged")
		}
		return nil
	})
}

// An echoProber repeatedly opens a connection, checks one round trip and closes it.
type echoProber struct {
	cancel context.CancelFunc
	done   chan struct{}
	count  atomic.Int64
	err    error // the first failure, which stops the prober
}

func startEchoProber(downstreams ...*harness.Downstream) *echoProber {
	ctx, cancel := context.WithCancel(context.Background())
	x := &echoProber{cancel: cancel, done: make(chan struct{})}
	go func() {
		defer close(x.done)
		for n := 0; ctx.Err() == nil; n++ {
			if err := probeEcho(downstreams[n%len(downstreams)], n); err != nil {
				x.err = fmt.Errorf("probe %d: %w", n+1, err)
				return
			}
			x.count.Add(1)
		}
	}()
	return x
}

var errEchoMismatch = errors.New("echo mismatch")

func probeEcho(v *harness.Downstream, n int) error {
	ctx, cancel := context.WithTimeout(context.Background(), waitTimeout)
	defer cancel()
	conn, err := v.Dial(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	sent := fmt.Appendf(nil, "probe %d", n)
	got := make([]byte, len(sent))
	if err := conn.SetDeadline(time.Now().Add(waitTimeout)); err != nil {
		return err
	}
	if _, err := conn.Write(sent); err != nil {
		return err
	}
	if _, err := io.ReadFull(conn, got); err != nil || !bytes.Equal(sent, got) {
		return fmt.Errorf("sent %q, received %q: %w", sent, got, cmp.Or(err, errEchoMismatch))
	}
	return nil
}

// awaitProgress waits for probes that start after the call to succeed.
func (x *echoProber) awaitProgress(t *testing.T) {
	t.Helper()
	before := x.count.Load()
	wait.For(t, waitTimeout, "new connections are served", func() error {
		select {
		case <-x.done:
			t.Fatal(x.err)
		default:
		}
		if n := x.count.Load() - before; n < 3 {
			return fmt.Errorf("only %d probes succeeded", n)
		}
		return nil
	})
}

func (x *echoProber) stop() error {
	x.cancel()
	<-x.done
	return x.err
}
