//go:build e2e

package system

import (
	"context"
	"fmt"
	"log/slog"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/procfs"

	"trivet/bench/simnode"
	"trivet/cluster"
	"trivet/internal/auth/pki"
	"trivet/internal/auth/provision"
	"trivet/internal/rpc/dialer"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// countNodeConns returns the TCP connections of the node's processes to each server.
func countNodeConns(t *testing.T, c *harness.Cluster) []int {
	procs, err := procfs.AllProcs()
	requireNoError(t, err)
	var sockets []string
	for _, p := range procs {
		if stat, err := p.Stat(); err == nil && stat.PPID == c.Node.PID() {
			targets, _ := p.FileDescriptorTargets() // the process may have exited
			sockets = append(sockets, targets...)
		}
	}
	fs, err := procfs.NewFS("/proc/" + strconv.Itoa(c.Node.PID()))
	requireNoError(t, err)
	lines, err := fs.NetTCP() //nolint:staticcheck // its replacement reads only this network namespace
	requireNoError(t, err)
	counts := make([]int, len(c.Dev.Servers))
	for _, line := range lines {
		isServer := func(address string) bool { return uint64(netip.MustParseAddrPort(address).Port()) == line.RemPort }
		if i := slices.IndexFunc(c.ServerAddrs(0), isServer); i >= 0 && slices.Contains(sockets, fmt.Sprintf("socket:[%d]", line.Inode)) {
			counts[i]++
		}
	}
	return counts
}

// A node has one connection for each process to its own server, and a spare at the others.
func TestIdleNodeConnections(t *testing.T) {
	needs.Root(t)
	t.Parallel()
	c := harness.StartServers(t)
	c.Modules, c.Debug = true, true
	c.StartAppAndNode(t)
	debugUser := append(loginDebugUser(t, c), "TRIVET_SERVER="+strings.Join(c.ServerAddrs(0), ","))
	useServices := func() {
		t.Helper()
		if r := harness.Trivet(t, debugUser, "debug", "logs", "--node", harness.NodeName); r.Code != 0 {
			t.Fatalf("debug logs: exit %d: %s", r.Code, r.Err)
		}
		c.MustRun(t, "admin", "actors", "--node", harness.NodeName)
	}
	awaitIdle := func(spares int) {
		t.Helper()
		wait.For(t, waitTimeout, "the node has few connections", func() error {
			counts := countNodeConns(t, c)
			// On a busy machine, a process can end up at another server than its siblings.
			if total := counts[0] + counts[1] + counts[2]; total != 3+spares || slices.Max(counts) > 3 {
				return fmt.Errorf("it has %v", counts)
			}
			return nil
		})
	}
	awaitIdle(2)
	useServices()
	requireNoError(t, c.Dev.Servers[0].Kill())
	useServices()
	awaitIdle(1)
}

// P14: the cluster has twice the nodes that its limit allows.
func TestTooManyNodes(t *testing.T) {
	needs.Root(t)
	t.Parallel()
	const limit, fitting = 120, 3 * 120 / 4
	c := harness.StartServers(t)
	reconfigureServers(t, c, func(conf *cluster.ConfigFile) { conf.Limits.MaxConnections = limit })
	c.StartAppAndNode(t)
	awaitDoctor(t, c, 0, formatFinding("server-1", "capacity", "ok"))

	ca, err := pki.LoadCA(c.Dev.Path(provision.CADir))
	requireNoError(t, err)
	ctx, cancel := context.WithCancel(t.Context())
	fleet := &simnode.Fleet{Servers: c.ServerAddrs(0), Dial: dialer.TCP{}.Dial, Dir: t.TempDir(), Logger: slog.New(slog.DiscardHandler)}
	defer fleet.Wait()
	defer cancel()
	for i := range 2 * fitting {
		name := fmt.Sprint("sim-", i)
		creds, err := ca.Issue(pki.Template{ID: pki.ID{Cluster: ca.Cluster, Role: pki.RoleNode, Name: name}}, time.Now())
		requireNoError(t, err)
		requireNoError(t, fleet.Start(ctx, name, creds))
	}
	wait.For(t, waitTimeout, "doctor names the limit", func() error {
		out := c.Trivet(t, harness.OperatorContext, "doctor", "-o", "jsonl").Out
		if strings.Count(out, "has refused nodes") != len(c.Dev.Servers) || !strings.Contains(out, fmt.Sprint("limits.connections of ", limit)) {
			return fmt.Errorf("%s", out)
		}
		return nil
	})

	c.Intercept(t, harness.InterceptOptions{Name: "main", LocalPort: harness.StartLocal(t).Port, Args: []string{"--via", "relay"}})
	wantBackend(t, c, harness.Local)
	c.MustRun(t, "admin", "actors", "--node", harness.NodeName)
	if n := fleet.Connected(); n == 0 || n >= fitting {
		t.Errorf("%d simulated nodes are connected, want some but fewer than %d", n, fitting)
	}
}
