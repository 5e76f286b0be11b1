package proof

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"trivet/internal/modbundle"
	"trivet/internal/pki"
	"trivet/internal/provision"
	"trivet/proto/tricorder/deployer"
	commandv1 "trivet/proto/trivet/command/v1"
	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/proto/trivet/module/v1/modulesvc"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/proto/trivet/node/v1/nodesvc"
	"trivet/test/harness"
	"trivet/test/peersim"
	"trivet/test/wait"
)

const (
	rolloutKills = 20
	moduleNodes  = 50
	snoop        = "exec-snoop"
)

// TestRolloutsOutliveTheirLeaders: fifty nodes, rollouts that do well and that have to go back,
// and a leader that is killed in the middle of each. Afterwards every node runs what the servers
// say that it runs, and that is what is wanted.
func TestRolloutsOutliveTheirLeaders(t *testing.T) {
	requireProof(t)
	f := newRollouts(t)
	f.deploy(t, 0, 0)
	var took []time.Duration
	for n := range rolloutKills {
		version := n + 1
		// Every third one has a node that fails in its first wave, and every third a later one.
		f.fail(version, [][]int{nil, {2, 12, 22, 32, 42}, {9, 19, 29, 39, 49}}[n%3])
		began := time.Now()
		go func() {
			time.Sleep(rand.N(700 * time.Millisecond)) // the moment is what is tried
			f.killed <- f.kill(t)
		}()
		f.deploy(t, version, n%3)
		took = append(took, time.Since(began))
		f.c.Restart(t, <-f.killed)
		f.agree(t)
	}
	f.c.WantSameState(t)
	t.Logf("%d leaders killed during rollouts to %d nodes, which took %s", rolloutKills, moduleNodes, spread(took))
}

// rollouts is nodes that run modules, each with its stream to some server.
type rollouts struct {
	*fleet
	agents []*peersim.ModuleAgent
	api    modulesvc.ModulesClient
	killed chan int
	wants  string // the digest that all nodes should run

	mu    sync.Mutex
	fails map[string]map[int]bool // guarded by mu; nodes by digest
}

func newRollouts(t *testing.T) *rollouts {
	f := &rollouts{fleet: &fleet{c: harness.StartServers(t)}, killed: make(chan int, 1), fails: make(map[string]map[int]bool)}
	var err error
	if f.ca, err = pki.LoadCA(filepath.Join(f.c.Dir, provision.CADir)); err != nil {
		t.Fatal(err)
	}
	operator, err := f.connect(t, f.source(t, pki.RoleOperator, "root"), 0, new(link))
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
	for i := range moduleNodes {
		name := fmt.Sprintf("sim-%02d", i)
		conn, err := f.connect(t, f.source(t, pki.RoleNode, name), i%3, new(link))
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
		agent := &peersim.ModuleAgent{Node: name, Replaces: true, Behaviour: func(req *deployer.DeployModuleReq) peersim.Answer {
			a := peersim.Answer{After: rand.N(50 * time.Millisecond)}
			if order := orderOf(req); f.failing(order, i) {
				a.Failure = "the kernel has no such function"
			}
			return a
		}}
		f.agents = append(f.agents, agent)
		wg.Go(func() {
			_ = agent.Run(ctx, conn) // it ends with ctx
			conn.Close()
		})
	}
	return f
}

func orderOf(req *deployer.DeployModuleReq) string {
	order, ok, err := modbundle.ParseAssignment(req.GetModule().GetEbpf().GetCode())
	if !ok || err != nil {
		return ""
	}
	return order.Digest.String()
}

func (f *rollouts) failing(digest string, node int) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.fails[digest][node]
}

// bundle makes a version of a module: a folder, and its digest.
func (f *rollouts) bundle(version int) (path, digest string) {
	path = filepath.Join(f.c.Dir, fmt.Sprintf("snoop-%d.trivet", version))
	raw, err := os.ReadFile(path)
	if err != nil {
		b, err := modbundle.FromFiles(os.DirFS("../../modules/" + snoop))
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

func (f *rollouts) fail(version int, nodes []int) {
	_, digest := f.bundle(version)
	f.mu.Lock()
	defer f.mu.Unlock()
	f.fails[digest] = make(map[int]bool)
	for _, n := range nodes {
		f.fails[digest][n] = true
	}
}

// deploy rolls a version out and waits for its end, which is the wave in which it has to go
// back; 0: none.
func (f *rollouts) deploy(t *testing.T, version, back int) {
	t.Helper()
	path, digest := f.bundle(version)
	if r := f.c.Trivet(t, harness.OperatorContext, "module", "push", path); r.Code != 0 {
		t.Fatalf("push: exit %d, %s", r.Code, r.Err)
	}
	r := f.c.Trivet(t, harness.OperatorContext, "module", "deploy", path, "--waves", "10,50", "--max-failed", "5", "--no-check", "--wait", "--timeout", "30s")
	if back == 0 {
		if r.Code != 0 {
			t.Fatalf("version %d: exit %d, %s", version, r.Code, r.Err)
		}
		f.wants = digest
		return
	}
	if want := fmt.Sprintf("nodes of wave %d have failed", back); r.Code == 0 || !strings.Contains(r.Err, want) {
		t.Errorf("version %d: exit %d, %s; want %q", version, r.Code, r.Err, want)
	}
}

func (f *rollouts) kill(t *testing.T) int {
	leader := f.c.Leader(t)
	if err := f.c.Dev.Servers[leader].Kill(); err != nil {
		t.Error(err)
	}
	return leader
}

// agree waits until every node runs what is wanted, and the servers say so.
func (f *rollouts) agree(t *testing.T) {
	t.Helper()
	wait.For(t, waitTimeout, "servers and nodes agree", func() error {
		res, err := f.api.List(t.Context(), new(modulev1.ListRequest))
		if err != nil {
			return err
		}
		said := make(map[string]*commandv1.InstanceRow)
		for _, i := range res.GetModules()[0].GetInstances() {
			said[i.GetNode()] = i
		}
		for _, a := range f.agents {
			i := said[a.Node]
			runs := orderOf(&deployer.DeployModuleReq{Module: a.Running()[snoop]})
			if i.GetState() != deployer.ModuleInstanceState_SUCCEEDED || i.GetDigest() != runs || runs != f.wants {
				return errors.Join(fmt.Errorf("node %s runs %.20s, is said to be %v with %.20s, and should run %.20s", a.Node, runs, i.GetState(), i.GetDigest(), f.wants), a.Broken())
			}
		}
		return nil
	})
}
