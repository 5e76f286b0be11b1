package deploy

import (
	"context"
	"crypto/ed25519"
	"errors"
	"io"
	"log/slog"
	"strings"
	"sync"
	"testing"

	"trivet/internal/modbundle"
	"trivet/modules"
	"trivet/proto/tricorder/deployer"
	"trivet/proto/tricorder/module"
	"trivet/proto/tricorder/moduleebpf"
)

// running is a module that does nothing.
type running struct {
	done chan struct{}
	once sync.Once
	err  error
}

func (r *running) Done() <-chan struct{} { return r.done }
func (r *running) Err() error            { return r.err }
func (r *running) Stop() error           { r.end(nil); return r.err }
func (r *running) end(err error)         { r.once.Do(func() { r.err = err; close(r.done) }) }

// rig is an agent with its manager.
type rig struct {
	*Agent
	t       *testing.T
	bundles map[modbundle.Digest][]byte
	started []*running
	refuse  error // what Check and Start return

	reqs  chan *deployer.DeployModuleReq
	resps chan *deployer.DeployModuleResp
	ended chan error
	ctx   context.Context
	hang  context.CancelFunc
}

func newRig(t *testing.T, trusted ...ed25519.PublicKey) *rig {
	r := &rig{t: t, bundles: make(map[modbundle.Digest][]byte)}
	r.Agent = New(Config{
		Agent: &deployer.Agent{Id: "a", NodeName: "node-1"}, Trusted: trusted, Logger: slog.New(slog.DiscardHandler),
		Fetch: func(_ context.Context, o modbundle.Assignment) ([]byte, []byte, error) {
			if raw, ok := r.bundles[o.Digest]; ok {
				return raw, nil, nil
			}
			return nil, nil, errors.New("no server has it")
		},
		Check: func(context.Context, *modbundle.Bundle) error { return r.refuse },
		Start: func(context.Context, *modbundle.Bundle) (Running, error) {
			if r.refuse != nil {
				return nil, r.refuse
			}
			x := &running{done: make(chan struct{})}
			r.started = append(r.started, x)
			return x, nil
		},
	})
	r.connect()
	t.Cleanup(func() {
		r.disconnect()
		if err := r.Close(); err != nil {
			t.Error(err)
		}
	})
	return r
}

// connect begins a stream, on which the agent says who it is.
func (r *rig) connect() {
	r.t.Helper()
	r.reqs, r.resps, r.ended = make(chan *deployer.DeployModuleReq), make(chan *deployer.DeployModuleResp), make(chan error, 1)
	r.ctx, r.hang = context.WithCancel(context.Background())
	go func() { r.ended <- r.Serve(r) }()
	if first := <-r.resps; first.GetAgent().GetNodeName() != "node-1" || first.GetModuleId() != "" {
		r.t.Errorf("the first word is %v", first)
	}
}

func (r *rig) disconnect() {
	r.hang()
	<-r.ended
}

func (r *rig) Context() context.Context { return r.ctx }

func (r *rig) Send(m *deployer.DeployModuleResp) error {
	select {
	case r.resps <- m:
		return nil
	case <-r.ctx.Done():
		return io.EOF
	}
}

func (r *rig) Recv() (*deployer.DeployModuleReq, error) {
	select {
	case m := <-r.reqs:
		return m, nil
	case <-r.ctx.Done():
		return nil, io.EOF
	}
}

// tell says something to the agent, and wants an answer about the same module.
func (r *rig) tell(req *deployer.DeployModuleReq, state deployer.ModuleInstanceState, desc string) {
	r.t.Helper()
	r.reqs <- req
	r.hear(req.GetModuleId(), state, desc)
}

func (r *rig) hear(id string, state deployer.ModuleInstanceState, desc string) {
	r.t.Helper()
	if got := <-r.resps; got.GetModuleId() != id || got.GetState() != state || !strings.Contains(got.GetDesc(), desc) || got.GetAgent() != nil {
		r.t.Errorf("the answer is %v; want %s, %q", got, state, desc)
	}
}

// order has a bundle that there is, of that version.
func (r *rig) order(version string, revision uint64) *deployer.DeployModuleReq {
	r.t.Helper()
	b, err := modules.Bundle("exec-snoop")
	if err != nil {
		r.t.Fatal(err)
	}
	b.Source = []byte(strings.Replace(string(b.Source), "version: 1.0.0", "version: "+version, 1))
	raw, err := b.Pack()
	if err != nil {
		r.t.Fatal(err)
	}
	o := modbundle.Assignment{Digest: modbundle.DigestOf(raw), Size: int64(len(raw)), Generation: revision, Term: 1, Revision: revision}
	r.bundles[o.Digest] = raw
	return deploy(o.String())
}

func deploy(code string) *deployer.DeployModuleReq {
	return &deployer.DeployModuleReq{
		ModuleId: "m", Deploy: deployer.DeployModuleReq_DEPLOY, Module: &module.Module{Name: "exec-snoop", Ebpf: &moduleebpf.Program{Code: code}},
	}
}

const (
	succeeded = deployer.ModuleInstanceState_SUCCEEDED
	failed    = deployer.ModuleInstanceState_FAILED
)

func TestWhatIsWantedRunsOnce(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	first, second := r.order("1.0.0", 5), r.order("2.0.0", 7)
	r.tell(first, succeeded, "")
	r.disconnect()
	r.connect()
	r.tell(first, succeeded, "") // everything is said again
	r.tell(r.order("1.0.0", 6), succeeded, "")
	if len(r.started) != 1 || !isUp(r.started[0]) {
		t.Fatalf("it was started %d times, or does not run", len(r.started))
	}
	r.tell(second, succeeded, "")
	if len(r.started) != 2 || isUp(r.started[0]) || !isUp(r.started[1]) {
		t.Errorf("%d were started; the old one runs: %t", len(r.started), isUp(r.started[0]))
	}
	r.tell(first, failed, "before") // a leader of yesterday
	undeploy := &deployer.DeployModuleReq{ModuleId: "m", Deploy: deployer.DeployModuleReq_UNDEPLOY}
	r.tell(undeploy, succeeded, "")
	if isUp(r.started[1]) {
		t.Error("it runs on")
	}
	r.tell(undeploy, succeeded, "") // nobody knows it
}

func TestFailuresAreTold(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	good := r.order("1.0.0", 1)
	r.refuse = errors.New("the verifier says no " + strings.Repeat("x", 2*maxDescription))
	r.tell(good, failed, "verifier rejected the program")
	r.refuse = nil
	r.tell(good, succeeded, "") // tried again
	r.refuse = errors.New("the next version cannot run")
	r.tell(r.order("2.0.0", 2), failed, "the next version cannot run")
	r.refuse = nil
	missing := modbundle.Assignment{Digest: modbundle.DigestOf(nil), Size: 1, Term: 1, Revision: 2}
	r.tell(deploy(missing.String()), failed, "no server has it")
	r.tell(deploy("int kprobe__sys_clone(void *ctx) { return 0; }"), failed, "module build")
	r.tell(deploy(missing.String()[:len(missing.String())-9]), failed, "malformed")
	if len(r.started) != 1 || !isUp(r.started[0]) {
		t.Fatal("what ran before does not any more")
	}
	r.started[0].end(errors.New("it has failed 10 times"))
	r.hear("m", failed, "failed 10 times")
	r.tell(good, succeeded, "")
	if len(r.started) != 2 {
		t.Error("one that has ended is taken for one that runs")
	}
}

func TestOnlySignedModules(t *testing.T) {
	t.Parallel()
	key, _, err := ed25519.GenerateKey(nil)
	if err != nil {
		t.Fatal(err)
	}
	r := newRig(t, key)
	r.tell(r.order("1.0.0", 1), failed, "not signed")
	if len(r.started) > 0 {
		t.Error("it was started all the same")
	}
}
