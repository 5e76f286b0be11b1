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

	"trivet/internal/fsutil"
	"trivet/test/harness"
	"trivet/test/wait"
)

// TestConnectionsOutliveUpgradesOfTheNode: three in a row, each to a program that was
// put in the place of the last one. Connections go on to the owner of the intercept,
// although their carriers die between the upgrades, and nobody who comes meanwhile is
// answered by anybody else.
func TestConnectionsOutliveUpgradesOfTheNode(t *testing.T) {
	c := harness.StartServers(t)
	c.NodeBinary = filepath.Join(c.Dir, "trivet")
	install(t, c.NodeBinary)
	c.StartAppAndNode(t)
	i := c.StartIntercept(t, harness.InterceptOptions{Name: "main", LocalPort: harness.StartEcho(t)})
	i.Await(t, waitTimeout, "active", 0)
	c.AwaitDirect(t)
	active := i.Mark()

	const each = 30
	all := []*harness.EchoConns{harness.StartEchoConns(t, each, c.V4, c.V6)}
	goOn := func() {
		t.Helper()
		for _, x := range all {
			x.AwaitProgress(t, 2*waitTimeout)
		}
	}
	// Much is on its way all the time, to readers who take it at the end.
	ctx, gate := harness.Deadline(t, 4*waitTimeout), make(chan struct{})
	transfers := harness.StartStalledTransfers(ctx, gate, 8, 4<<20, c.V4, c.V6)
	if err := transfers.AwaitStarted(ctx); err != nil {
		t.Fatal(err)
	}
	calls := startCalls(c.V4, c.V6)
	defer calls.stop()
	holder := c.Node.PID()
	refuse(t, c)
	for _, between := range []func(){
		func() { harness.BlockPort(t, c.DirectAddr) }, // everything goes through servers
		func() {
			if err := c.Dev.Servers[1].Kill(); err != nil {
				t.Fatal(err)
			}
		},
		func() { c.Restart(t, 1); harness.UnblockPort(t, c.DirectAddr) },
	} {
		goOn()
		install(t, c.NodeBinary)
		upgradeNode(t, c)
		between()
		goOn()
		calls.goOn(t)
		all = append(all, harness.StartEchoConns(t, each, c.V6, c.V4))
	}
	goOn()
	close(gate)
	if _, err := transfers.Wait(); err != nil {
		t.Error(err)
	}
	if err := calls.stop(); err != nil {
		t.Errorf("one who came meanwhile: %v", err)
	}
	if !c.Node.Running() || c.Node.PID() != holder {
		t.Error("the node is another process now")
	}
	for _, kind := range []string{"waiting", "no-agent", "failed", "active"} {
		if e := i.Events(kind, active); len(e) > 0 {
			t.Errorf("the intercept was not active all the time: %+v", e)
		}
	}

	// A connection of an old process ends with its intercept, too.
	last := open(t, c.V4)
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
	if r := c.Trivet(t, harness.ClientContext, "intercept", "delete", "main"); r.Code != 0 {
		t.Fatalf("%+v", r)
	}
	if err := last.SetReadDeadline(time.Now().Add(waitTimeout)); err != nil {
		t.Fatal(err)
	}
	if _, err := last.Read(make([]byte, 1)); !errors.Is(err, syscall.ECONNRESET) {
		t.Errorf("a connection of a removed intercept ended with %v", err)
	}
	c.WantSameState(t)
}

// install puts the program in the place of what is there.
func install(t *testing.T, path string) {
	t.Helper()
	program, err := os.ReadFile(harness.Binary(t))
	if err != nil {
		t.Fatal(err)
	}
	put(t, path, program)
}

func put(t *testing.T, path string, program []byte) {
	t.Helper()
	if err := fsutil.WriteFile(path, program, 0o700); err != nil {
		t.Fatal(err)
	}
}

// refuse offers the node a program that does not work, which changes nothing.
func refuse(t *testing.T, c *harness.Cluster) {
	t.Helper()
	before := c.TrafficPID(t)
	put(t, c.NodeBinary, []byte("#!/bin/sh\necho this is broken\nexit 0\n"))
	if err := c.Node.Signal(syscall.SIGUSR2); err != nil {
		t.Fatal(err)
	}
	wait.For(t, waitTimeout, "the node says why it goes on as it is", func() error {
		if !strings.Contains(c.Node.Stderr(), "this is broken") {
			return errors.New("it does not")
		}
		return nil
	})
	if now := c.TrafficPID(t); now != before {
		t.Errorf("process %d has taken the place of %d", now, before)
	}
}

// upgradeNode has the node do so, and waits until the next traffic process serves.
func upgradeNode(t *testing.T, c *harness.Cluster) {
	t.Helper()
	before := c.TrafficPID(t)
	if err := c.Node.Signal(syscall.SIGUSR2); err != nil {
		t.Fatal(err)
	}
	wait.For(t, waitTimeout, "another process serves", func() error {
		if c.TrafficPID(t) == before {
			return errors.New("it is the same")
		}
		return nil
	})
}

// calls are visitors who come one after the other, say something to an echo and leave.
type calls struct {
	cancel context.CancelFunc
	ended  chan struct{}
	count  atomic.Int64
	err    error // of the one who was the last because of it
}

func startCalls(visitors ...*harness.Downstream) *calls {
	ctx, cancel := context.WithCancel(context.Background())
	x := &calls{cancel: cancel, ended: make(chan struct{})}
	go func() {
		defer close(x.ended)
		for n := 0; ctx.Err() == nil; n++ {
			if err := call(visitors[n%len(visitors)], n); err != nil {
				x.err = fmt.Errorf("call %d: %w", n+1, err)
				return
			}
			x.count.Add(1)
		}
	}()
	return x
}

var errOther = errors.New("that is no echo")

func call(v *harness.Downstream, n int) error {
	ctx, cancel := context.WithTimeout(context.Background(), waitTimeout)
	defer cancel()
	conn, err := v.Dial(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	said := fmt.Appendf(nil, "call %d", n)
	heard := make([]byte, len(said))
	if err := conn.SetDeadline(time.Now().Add(waitTimeout)); err != nil {
		return err
	}
	if _, err := conn.Write(said); err != nil {
		return err
	}
	if _, err := io.ReadFull(conn, heard); err != nil || !bytes.Equal(said, heard) {
		return fmt.Errorf("%q was answered by %q: %w", said, heard, cmp.Or(err, errOther))
	}
	return nil
}

// goOn waits for calls that begin after it.
func (x *calls) goOn(t *testing.T) {
	t.Helper()
	before := x.count.Load()
	wait.For(t, waitTimeout, "visitors are served", func() error {
		select {
		case <-x.ended:
			t.Fatal(x.err)
		default:
		}
		if n := x.count.Load() - before; n < 3 {
			return fmt.Errorf("%d were", n)
		}
		return nil
	})
}

func (x *calls) stop() error {
	x.cancel()
	<-x.ended
	return x.err
}
