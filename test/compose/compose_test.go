//go:build e2e

package compose

import (
	"archive/tar"
	"errors"
	"fmt"
	"io"
	"path"
	"slices"
	"strings"
	"testing"

	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// TestComposeFaults starts the Compose project, injects faults under load, restarts
// it on the same volumes and removes it.
func TestComposeFaults(t *testing.T) {
	needs.Proof(t)
	c := startStack(t)
	c.awaitBackend("frontend at", "at startup")
	c.startIntercept("the laptop")
	c.awaitBackend("the laptop", "after the intercept starts")
	sessions := c.listSessions()
	w := startWrites(t, c.all)
	w.awaitProgress(t, "at startup")

	for _, fault := range []struct {
		name           string
		begin, restore func(service, id string)
	}{
		{
			name:    "killed",
			begin:   func(_, id string) { c.run("docker", "kill", "--signal", "KILL", id) },
			restore: func(_, id string) { c.run("docker", "start", id) },
		},
		{
			name:    "paused",
			begin:   func(_, id string) { c.run("docker", "pause", id) },
			restore: func(_, id string) { c.run("docker", "unpause", id) },
		},
		{
			name:  "partitioned",
			begin: func(_, id string) { c.run("docker", "network", "disconnect", project+"_default", id) },
			restore: func(name, id string) {
				c.run("docker", "network", "connect", "--alias", name, project+"_default", id)
			},
		},
	} {
		leader := c.awaitLeader("")
		id := c.containerID(leader)
		when := "while leader " + leader + " is " + fault.name
		fault.begin(leader, id)
		w.awaitProgress(t, when)
		next := c.awaitLeader(leader)
		c.awaitBackend("the laptop", when)
		fault.restore(leader, id)
		c.awaitReady("after " + leader + " was " + fault.name)
		t.Logf("%s was %s, %s took over", leader, fault.name, next)
	}

	w.awaitProgress(t, "at the end")
	w.close()
	c.awaitConsistent()
	for i, op := range c.ops {
		w.verify(t, fmt.Sprintf("server-%d", i+1), op)
	}
	t.Logf("all %d acknowledged writes are present", len(w.acked))
	if now := c.listSessions(); !slices.Equal(now, sessions) {
		t.Errorf("sessions = %q, want %q", now, sessions)
	}
	c.awaitActiveIntercept()

	c.runCompose("restart", "frontend")
	c.awaitBackend("the laptop", "after the frontend was restarted")

	node := c.containerID("node-1")
	c.run("docker", "kill", "--signal", "KILL", node)
	c.run("docker", "wait", node)
	c.run("docker", "start", node)
	c.awaitBackend("the laptop", "after the node was restarted")

	// Certificates and state survive a restart of everything.
	c.runCompose("stop")
	c.runCompose("up", "-d")
	c.awaitReady("after everything was stopped")
	c.awaitConsistent()
	c.awaitBackend("the laptop", "after everything was stopped")
	c.awaitActiveIntercept()
	c.awaitNewRows()
	c.awaitCLI("bestDiscount", "profile checkout --for 2s")
}

// awaitActiveIntercept waits until the test's intercept is the only one and is
// active.
func (c *stack) awaitActiveIntercept() {
	c.t.Helper()
	wait.For(c.t, waitTimeout, "the intercept is active", func() error {
		r, err := c.all.ListIntercepts(harness.Deadline(c.t, rpcTimeout), &operatorv1.ListInterceptsRequest{})
		if err != nil {
			return err
		}
		if all := r.GetIntercepts(); len(all) != 1 || all[0].GetName() != "mine" || all[0].GetDisposition() != "ACTIVE" {
			return errors.New("intercepts are " + r.String())
		}
		return nil
	})
}

// checkKeyIsolation checks that a server's container holds only its own private
// key.
func (c *stack) checkKeyIsolation() {
	c.t.Helper()
	id := c.containerID("server-1")
	keys := func(dir string) (found []string) {
		files := tar.NewReader(strings.NewReader(c.run("docker", "cp", id+":"+dir, "-")))
		for {
			h, err := files.Next()
			if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) { // run trims trailing bytes
				return found
			}
			if err != nil {
				c.t.Fatal(err)
			}
			if path.Ext(h.Name) == ".key" {
				found = append(found, h.Name)
			}
		}
	}
	if found := keys("/identity"); !slices.Equal(found, []string{"identity/tls.key"}) {
		c.t.Errorf("keys of server-1: %q", found)
	}
	if found := keys("/pki"); len(found) > 0 {
		c.t.Errorf("server-1 can read other keys: %q", found)
	}
}
