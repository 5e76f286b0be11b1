//go:build linux

// Package deploytest provides a fake manager for testing a [deploy.Agent].
package deploytest

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"testing"

	"trivet/internal/actor"
	"trivet/internal/module/modbundle"
	"trivet/node/module/deploy"
	"trivet/proto/tricorder/deployer"
	"trivet/proto/tricorder/module"
	"trivet/proto/tricorder/moduleebpf"
)

// A Manager is the manager's end of an agent's stream.
type Manager struct {
	// Requests and Responses carry the messages of the stream.
	Requests  chan *deployer.DeployModuleReq
	Responses chan *deployer.DeployModuleResp
	// Actors is the agent's actor system.
	Actors *actor.System

	t          testing.TB
	agent      *deploy.Agent
	disconnect func()
	revision   uint64
	bundles    sync.Map // modbundle.Digest to signedBundle
}

type signedBundle struct{ raw, signature []byte }

// Connect runs an agent until the test ends. It sets cfg.Agent, cfg.Actors and
// cfg.Logger. If cfg.Fetch is nil, it uses [Manager.Fetch].
func Connect(t testing.TB, cfg deploy.Config) *Manager {
	t.Helper()
	m := &Manager{
		Requests:   make(chan *deployer.DeployModuleReq),
		Responses:  make(chan *deployer.DeployModuleResp),
		Actors:     actor.NewSystem(actor.Options{}),
		t:          t,
		disconnect: func() {},
	}
	cfg.Agent = &deployer.Agent{Id: "agent", NodeName: "node"}
	cfg.Actors, cfg.Logger = m.Actors, slog.New(slog.DiscardHandler)
	if cfg.Fetch == nil {
		cfg.Fetch = m.Fetch
	}
	var err error
	m.agent, err = deploy.New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		m.disconnect()
		m.agent.Close()
		if err := m.Actors.Shutdown(context.Background()); err != nil {
			t.Error(err)
		}
	})
	m.Reconnect()
	return m
}

// Reconnect replaces the stream and consumes the agent's first message.
func (m *Manager) Reconnect() {
	m.t.Helper()
	m.disconnect()
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error)
	go func() {
		done <- m.agent.Serve(ctx, func(ctx context.Context) (deploy.Stream, error) { return stream{ctx, m}, nil })
	}()
	m.disconnect = func() {
		cancel()
		<-done
	}
	if first := <-m.Responses; first.GetAgent().GetNodeName() != "node" || first.GetModuleId() != "" {
		m.t.Errorf("first message = %v, want only the agent's identity", first)
	}
}

// Fetch returns a bundle that was passed to Assign.
func (m *Manager) Fetch(_ context.Context, digest modbundle.Digest) (raw, signature []byte, err error) {
	value, _ := m.bundles.Load(digest)
	b, ok := value.(signedBundle)
	if !ok {
		return nil, nil, errors.New("bundle not found")
	}
	return b.raw, b.signature, nil
}

// Assign stores a bundle and returns an assignment for it with the next revision.
func (m *Manager) Assign(bundle, signature []byte) modbundle.Assignment {
	digest := modbundle.DigestOf(bundle)
	m.bundles.Store(digest, signedBundle{bundle, signature})
	m.revision++
	return modbundle.Assignment{Digest: digest, Size: int64(len(bundle)), Generation: m.revision, Term: 1, Revision: m.revision}
}

// Deploy deploys a bundle and returns the next response.
func (m *Manager) Deploy(id string, bundle, signature []byte) *deployer.DeployModuleResp {
	m.Requests <- DeployRequest(id, m.Assign(bundle, signature).String())
	return <-m.Responses
}

// Undeploy undeploys a module and returns the next response.
func (m *Manager) Undeploy(id string) *deployer.DeployModuleResp {
	m.Requests <- &deployer.DeployModuleReq{ModuleId: id, Deploy: deployer.DeployModuleReq_UNDEPLOY}
	return <-m.Responses
}

// DeployRequest returns a deploy request. code is an encoded assignment or C source.
func DeployRequest(id, code string) *deployer.DeployModuleReq {
	return &deployer.DeployModuleReq{
		ModuleId: id,
		Deploy:   deployer.DeployModuleReq_DEPLOY,
		Module:   &module.Module{Name: id, Ebpf: &moduleebpf.Program{Code: code}},
	}
}

// stream is the agent's end of the stream.
type stream struct {
	ctx     context.Context
	manager *Manager
}

func (s stream) Send(resp *deployer.DeployModuleResp) error {
	select {
	case s.manager.Responses <- resp:
		return nil
	case <-s.ctx.Done():
		return s.ctx.Err()
	}
}

func (s stream) Recv() (*deployer.DeployModuleReq, error) {
	select {
	case req := <-s.manager.Requests:
		return req, nil
	case <-s.ctx.Done():
		return nil, s.ctx.Err()
	}
}
