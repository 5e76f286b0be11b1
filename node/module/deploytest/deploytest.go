// Package deploytest plays the manager for a [deploy.Agent], in tests.
package deploytest

import (
	"context"
	"io"
	"log/slog"
	"testing"

	"trivet/internal/modbundle"
	"trivet/node/module/deploy"
	"trivet/proto/tricorder/deployer"
	"trivet/proto/tricorder/module"
	"trivet/proto/tricorder/moduleebpf"
)

// Manager gives orders to an agent, one after the other.
type Manager struct {
	// Answers has what the agent says by itself.
	Answers chan *deployer.DeployModuleResp
	orders  chan *deployer.DeployModuleReq
	ctx     context.Context
	// bundle and signature are what the agent gets that asks for one.
	bundle, signature []byte
	revision          uint64
}

// Connect serves an agent until the test ends, which then has to end well. It sets Agent and Fetch,
// and Logger if there is none.
func Connect(t testing.TB, cfg deploy.Config) *Manager {
	t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	m := &Manager{ctx: ctx, orders: make(chan *deployer.DeployModuleReq), Answers: make(chan *deployer.DeployModuleResp)}
	cfg.Agent = &deployer.Agent{Id: "agent", NodeName: "node"}
	cfg.Fetch = func(context.Context, modbundle.Assignment) ([]byte, []byte, error) { return m.bundle, m.signature, nil }
	if cfg.Logger == nil {
		cfg.Logger = slog.New(slog.DiscardHandler)
	}
	a := deploy.New(cfg)
	served := make(chan error, 1)
	go func() { served <- a.Serve(stream{m}) }()
	t.Cleanup(func() {
		cancel()
		<-served
		if err := a.Close(); err != nil {
			t.Error(err)
		}
	})
	<-m.Answers // who it is
	return m
}

// Deploy has a bundle run, and returns the answer.
func (m *Manager) Deploy(id string, bundle, signature []byte) *deployer.DeployModuleResp {
	m.bundle, m.signature = bundle, signature
	m.revision++
	o := modbundle.Assignment{Digest: modbundle.DigestOf(bundle), Size: int64(len(bundle)), Generation: m.revision, Term: 1, Revision: m.revision}
	m.orders <- &deployer.DeployModuleReq{
		ModuleId: id, Deploy: deployer.DeployModuleReq_DEPLOY, Module: &module.Module{Name: id, Ebpf: &moduleebpf.Program{Code: o.String()}},
	}
	return <-m.Answers
}

// Undeploy has a module end, and returns the answer.
func (m *Manager) Undeploy(id string) *deployer.DeployModuleResp {
	m.orders <- &deployer.DeployModuleReq{ModuleId: id, Deploy: deployer.DeployModuleReq_UNDEPLOY}
	return <-m.Answers
}

// stream is the agent's end.
type stream struct{ m *Manager }

func (s stream) Context() context.Context { return s.m.ctx }

func (s stream) Send(r *deployer.DeployModuleResp) error {
	select {
	case s.m.Answers <- r:
		return nil
	case <-s.m.ctx.Done():
		return io.EOF
	}
}

func (s stream) Recv() (*deployer.DeployModuleReq, error) {
	select {
	case r := <-s.m.orders:
		return r, nil
	case <-s.m.ctx.Done():
		return nil, io.EOF
	}
}
