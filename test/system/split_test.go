//go:build e2e

package system

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

func TestServersThatReturnAfterRecovery(t *testing.T) {
	t.Parallel()
	harness.Require(t, harness.NGINX)
	c := harness.Start(t)
	old, survivor := c.Dev.Servers[:2], c.Dev.Servers[2]
	c.MustRun(t, "admin", "set", "custom/access", "granted")
	c.WantSameState(t)
	for _, s := range c.Dev.Servers {
		requireNoError(t, s.Kill())
	}
	c.Trivet(t, "", "admin", "server", "recover", "--dir", c.Dev.Path(survivor.Name), "self="+c.Dev.Addresses[2]).
		WantFailure(t, 2, "log ends in term", "--force")
	c.MustRun(t, "admin", "server", "recover", "--dir", c.Dev.Path(survivor.Name), "self="+c.Dev.Addresses[2], "--force")
	c.Restart(t, 2)
	c.MustRun(t, "admin", "set", "custom/access", "withdrawn")
	wait.Until(t, "the node has stored the new epoch", func() bool {
		known, _ := os.ReadFile(filepath.Join(c.Dir, harness.NodeName, "known-epoch"))
		return len(known) > 0 && !strings.HasSuffix(string(known), " 0\n")
	})

	// While the survivor is down, nobody tells the others.
	requireNoError(t, survivor.Kill())
	for _, s := range old {
		requireNoError(t, s.Start())
	}
	requireNoError(t, c.Dev.WaitReady(harness.Deadline(t, waitTimeout), 0))
	requireNoError(t, c.Dev.WaitReady(harness.Deadline(t, waitTimeout), 1))
	if r := c.Trivet(t, harness.OperatorContext, "admin", "get", "custom/access"); r.Code == 0 || !strings.Contains(r.Err, "missed a recovery") {
		t.Errorf("read from the old servers: exit %d\n%s%s", r.Code, r.Out, r.Err)
	}
	stopNode(t, c)
	c.LaunchNode(t, 0)
	wait.Until(t, "the restarted node refuses the old servers", func() bool { return strings.Contains(c.Node.Stderr(), "missed a recovery") })

	c.Restart(t, 2)
	for _, s := range old {
		wait.Until(t, s.Name+" stops", func() bool { return !s.Running() })
	}
	if r := c.MustRun(t, "admin", "get", "custom/access"); !strings.Contains(r.Out, "withdrawn") {
		t.Errorf("config get = %q, want the value from after the recovery", r.Out)
	}
	requireNoError(t, survivor.Kill())
	if r := c.Trivet(t, "", "server", "--config", c.Dev.ConfigPath(old[0].Name)); r.Code == 0 || !strings.Contains(r.Err, "recovered on "+survivor.Name) {
		t.Errorf("restart of a dropped server: exit %d\n%s", r.Code, r.Err)
	}
}

func TestOneWayPartitions(t *testing.T) {
	t.Parallel()
	harness.Require(t, harness.NGINX, harness.Tool{Command: "setpriv", Package: "util-linux"})
	c := harness.StartServers(t)
	// Groups let the firewall tell the connections of the first server, the other servers and the clients apart.
	const group = 47400
	first := c.Dev.Servers[0]
	for i, s := range c.Dev.Servers {
		requireNoError(t, s.Stop())
		s.Path, s.Args = "setpriv", slices.Concat([]string{"--regid", strconv.Itoa(group + min(i, 1)), "--clear-groups", s.Path}, s.Args)
		c.Restart(t, i)
	}
	c.StartAppAndNode(t)
	c.MakeLeader(t, 1)
	leader := c.Dev.Servers[1]
	fromFirst := fmt.Sprint("meta skgid ", group)

	t.Run("follower to leader", func(t *testing.T) {
		harness.BlockDials(t, fromFirst, c.Dev.Addresses[1])
		awaitDoctor(t, c, 1, formatFinding(first.Name, "leader", "critical"))
		r := c.Trivet(t, harness.OperatorContext, "doctor", "--server", c.Dev.Addresses[0], "-o", "jsonl")
		if !strings.Contains(r.Out, formatFinding(first.Name, "connections", "critical")) || strings.Contains(r.Out, "--replaces") {
			t.Errorf("doctor blames the wrong server:\n%s%s", r.Out, r.Err)
		}
		i := c.Intercept(t, harness.InterceptOptions{Name: "main", LocalPort: harness.StartLocal(t).Port})
		for _, e := range i.All(0) {
			if e.Server == first.Name {
				t.Errorf("the client used the server that cannot forward: %+v", e)
			}
		}
		requireNoError(t, i.Stop())
	})
	awaitDoctor(t, c, 0, "")

	t.Run("follower cut off", func(t *testing.T) {
		c.MakeLeader(t, 1)
		local := harness.StartLocal(t)
		harness.BlockDials(t, fmt.Sprintf("meta skgid %d-%d", group, group+1), c.Dev.Addresses[0])
		harness.BlockDials(t, fromFirst, c.Dev.Addresses[1])
		harness.BlockDials(t, fromFirst, c.Dev.Addresses[2])
		for range 2 { // before and after the server has noticed
			start := time.Now()
			i := c.Intercept(t, harness.InterceptOptions{Name: "main", LocalPort: local.Port})
			t.Logf("a new intercept took %s", time.Since(start).Round(time.Millisecond))
			requireNoError(t, i.Stop())
		}
		r := c.Trivet(t, harness.OperatorContext, "list", "--server", c.Dev.Addresses[0])
		if r.Code != 0 || !strings.Contains(r.Out, harness.Workload) || !strings.Contains(r.Err, "out of date") {
			t.Errorf("list at the server that is cut off: exit %d, want the workloads and a warning\n%s%s", r.Code, r.Out, r.Err)
		}
	})
	awaitDoctor(t, c, 0, "")

	t.Run("follower to follower", func(t *testing.T) {
		c.MakeLeader(t, 1)
		harness.BlockDials(t, fromFirst, c.Dev.Addresses[2])
		awaitDoctor(t, c, 1, formatFinding(first.Name, "connections", "critical"))
	})
	awaitDoctor(t, c, 0, "")

	t.Run("everyone to leader", func(t *testing.T) {
		c.MakeLeader(t, 1)
		harness.BlockDials(t, "", c.Dev.Addresses[1])
		wait.Until(t, "another server leads and takes writes", func() bool {
			return c.Trivet(t, harness.OperatorContext, "admin", "set", "custom/k", "v").Code == 0
		})
		awaitDoctor(t, c, 1, formatFinding(leader.Name, "connections", "critical"))
	})
	awaitDoctor(t, c, 0, "")
}
