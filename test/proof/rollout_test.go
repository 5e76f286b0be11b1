//go:build e2e

package proof

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"trivet/internal/auth/pki"
	"trivet/internal/auth/provision"
	"trivet/internal/module/modbundle"
	"trivet/modules"
	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/proto/trivet/module/v1/modulesvc"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/proto/trivet/node/v1/nodesvc"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/peersim"
	"trivet/test/kit/wait"
)

const (
	rolloutKills = 20
	moduleNodes  = 50
	snoop        = "exec-snoop"
)

// TestRolloutsSurviveLeaderKills kills the leader during successful and failing
// rollouts to 50 simulated nodes. After each, the desired, reported and running
// versions must match.
func TestRolloutsSurviveLeaderKills(t *testing.T) {
	needs.Proof(t)
	f := newRolloutFixture(t)
	f.deploy(t, 0, 0)
	var elapsed []time.Duration
	for n := range rolloutKills {
		version := n + 1
		// Cycle through success, failure in the first wave and failure in the second.
		f.failOn(version, [][]int{nil, {2, 12, 22, 32, 42}, {9, 19, 29, 39, 49}}[n%3])
		start := time.Now()
		go func() {
			time.Sleep(rand.N(700 * time.Millisecond)) // kill at a random point of the rollout
			f.killed <- f.killLeader(t)
		}()
		f.deploy(t, version, n%3)
		elapsed = append(elapsed, time.Since(start))
		f.c.Restart(t, <-f.killed)
		f.awaitConverged(t)
	}
	f.c.WantSameState(t)
	t.Logf("%d leaders killed during rollouts to %d nodes, which took %s", rolloutKills, moduleNodes, formatStats(elapsed))
}

// rolloutFixture is a cluster with simulated module agents.
type rolloutFixture struct {
	*fleet
	agents  map[string]*peersim.ModuleNode // by name
	api     modulesvc.ModulesClient
	killed  chan int
	desired string // the digest that all nodes should run

	mu    sync.Mutex
	fails map[string]map[int]bool // guarded by mu; failing nodes by digest
}

func newRolloutFixture(t *testing.T) *rolloutFixture {
	f := &rolloutFixture{fleet: &fleet{c: harness.StartServers(t)}, killed: make(chan int, 1), fails: make(map[string]map[int]bool)}
	var err error
	f.ca, err = pki.LoadCA(filepath.Join(f.c.Dir, provision.CADir))
	if err != nil {
		t.Fatal(err)
	}
	operator, err := f.connect(t, f.source(t, pki.RoleOperator, "root"), 0, new(attachment))
	if err != nil {
		t.Fatal(err)
	}
	f.api = modulesvc.NewModulesClient(operator)
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	t.Cleanup(func() {
		cancel()
		wg.Wait()
		operator.Close()
	})
	f.agents = make(map[string]*peersim.ModuleNode)
	for i := range moduleNodes {
		name := fmt.Sprintf("sim-%02d", i)
		conn, err := f.connect(t, f.source(t, pki.RoleNode, name), i%3, new(attachment))
		if err != nil {
			t.Fatal(err)
		}
		stream, err := nodesvc.NewNodeControlClient(conn).Sync(ctx)
		if err == nil {
			err = stream.Send(&nodev1.NodeReport{Hello: &nodev1.NodeHello{Name: name, BootId: "boot", Version: "v1", StealBackend: "none", Modules: true}})
		}
		if err == nil {
			_, err = stream.Recv()
		}
		if err != nil {
			t.Fatal(err)
		}
		agent := &peersim.ModuleNode{Load: func(digest string) string {
			time.Sleep(rand.N(50 * time.Millisecond)) // nodes answer in any order
			if f.failing(digest, i) {
				return "kernel function not found"
			}
			return ""
		}}
		f.agents[name] = agent
		wg.Go(func() {
			agent.Run(ctx, conn) // returns when ctx is done
			conn.Close()
		})
	}
	return f
}

func (f *rolloutFixture) failing(digest string, node int) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.fails[digest][node]
}

// bundle creates the bundle file for a version, if necessary, and returns its path
// and digest.
func (f *rolloutFixture) bundle(version int) (path, digest string) {
	path = filepath.Join(f.c.Dir, fmt.Sprintf("snoop-%d.trivet", version))
	raw, err := os.ReadFile(path)
	if err != nil {
		b, err := modules.Bundle(snoop)
		if err != nil {
			panic(err)
		}
		b.Source = []byte(strings.Replace(string(b.Source), "version: 1.0.0", fmt.Sprintf("version: 1.0.%d", version), 1))
		if raw, err = b.Pack(); err != nil {
			panic(err)
		}
		if err := os.WriteFile(path, raw, 0o600); err != nil {
			panic(err)
		}
	}
	return path, modbundle.DigestOf(raw).String()
}

func (f *rolloutFixture) failOn(version int, nodes []int) {
	_, digest := f.bundle(version)
	f.mu.Lock()
	defer f.mu.Unlock()
	f.fails[digest] = make(map[int]bool)
	for _, n := range nodes {
		f.fails[digest][n] = true
	}
}

// deploy rolls out a version and expects it to fail in failingWave, or to succeed
// if that is 0.
func (f *rolloutFixture) deploy(t *testing.T, version, failingWave int) {
	t.Helper()
	path, digest := f.bundle(version)
	if r := f.c.Trivet(t, harness.OperatorContext, "module", "push", path); r.Code != 0 {
		t.Fatalf("push: exit %d, %s", r.Code, r.Err)
	}
	r := f.c.Trivet(t, harness.OperatorContext, "module", "deploy", path,
		"--waves", "10,50", "--bake", "0", "--max-failed", "5", "--skip-preflight", "--wait", "--timeout", "30s")
	if failingWave == 0 {
		if r.Code != 0 {
			t.Fatalf("version %d: exit %d, %s", version, r.Code, r.Err)
		}
		f.desired = digest
		return
	}
	if want := fmt.Sprintf("nodes failed in wave %d", failingWave); r.Code == 0 || !strings.Contains(r.Err, want) {
		t.Errorf("version %d: exit %d, %s; want %q", version, r.Code, r.Err, want)
	}
}

func (f *rolloutFixture) killLeader(t *testing.T) int {
	leader := f.c.Leader(t)
	if err := f.c.Dev.Servers[leader].Kill(); err != nil {
		t.Error(err)
	}
	return leader
}

// awaitConverged waits until every node runs the desired digest and the servers
// report that.
func (f *rolloutFixture) awaitConverged(t *testing.T) {
	t.Helper()
	wait.For(t, waitTimeout, "servers and nodes agree", func() error {
		res, err := f.api.List(t.Context(), new(modulev1.ListRequest))
		if err != nil {
			return err
		}
		reported := make(map[string]*modulev1.Instance)
		for _, i := range res.GetModules()[0].GetInstances() {
			reported[i.GetNode()] = i
		}
		for name, a := range f.agents {
			i := reported[name]
			runs := a.Running(snoop)
			if i.GetState() != modulev1.InstanceState_INSTANCE_STATE_RUNNING || i.GetDigest() != runs || runs != f.desired {
				return fmt.Errorf("node %s runs %.20s and is reported as %v with %.20s, want %.20s",
					name, runs, i.GetState(), i.GetDigest(), f.desired)
			}
		}
		return nil
	})
}
