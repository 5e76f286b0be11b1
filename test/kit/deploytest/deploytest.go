//go:build linux

// Package deploytest provides a fake manager for testing a [deploy.Agent].
package deploytest

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"testing"

	"google.golang.org/protobuf/proto"

	"trivet/internal/actor"
	"trivet/internal/module/modbundle"
	"trivet/node/module/deploy"
	nodev1 "trivet/proto/trivet/node/v1"
)

// A Manager is the manager's end of an agent's stream.
type Manager struct {
	// Desired is the state that Send sends.
	Desired *nodev1.DesiredModules
	// Reports carries the agent's messages, and Ended the error that ends the stream.
	Reports chan *nodev1.ModuleReport
	Ended   chan error
	// Actors is the agent's actor system.
	Actors *actor.System

	agent      *deploy.Agent
	disconnect func()
	states     chan *nodev1.DesiredModules
	generation uint64
	bundles    sync.Map // modbundle.Digest to signedBundle
}

type signedBundle struct{ raw, signature []byte }

// Connect runs an agent until the test ends. It sets cfg.Actors and
// cfg.Logger. If cfg.Fetch is nil, it uses [Manager.Fetch].
func Connect(t testing.TB, cfg deploy.Config) *Manager {
	t.Helper()
	m := &Manager{
		Desired:    &nodev1.DesiredModules{Fence: new(nodev1.Fence), Modules: make(map[string]*nodev1.DesiredModule)},
		Reports:    make(chan *nodev1.ModuleReport),
		states:     make(chan *nodev1.DesiredModules),
		Actors:     actor.NewSystem(actor.Options{}),
		disconnect: func() {},
	}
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

// Reconnect replaces the stream and returns the agent's first message.
func (m *Manager) Reconnect() *nodev1.ModulesHello {
	m.disconnect()
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	m.Ended = done
	go func() {
		defer close(done)
		done <- m.agent.Serve(ctx, func(ctx context.Context) (deploy.Stream, error) { return stream{ctx, m}, nil })
	}()
	m.disconnect = func() {
		cancel()
		<-done
	}
	return (<-m.Reports).GetHello()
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

// Assign stores a bundle and returns an assignment for it with the next generation.
func (m *Manager) Assign(bundle, signature []byte) *nodev1.ModuleAssignment {
	digest := modbundle.DigestOf(bundle)
	m.bundles.Store(digest, signedBundle{bundle, signature})
	m.generation++
	return &nodev1.ModuleAssignment{Digest: digest.String(), Generation: m.generation}
}

// Module returns a module's entry in Desired, adding it if necessary.
func (m *Manager) Module(name string) *nodev1.DesiredModule {
	if m.Desired.GetModules()[name] == nil {
		m.Desired.Modules[name] = &nodev1.DesiredModule{Assigned: true}
	}
	return m.Desired.GetModules()[name]
}

// Send sends Desired with the next revision.
func (m *Manager) Send() {
	m.Desired.Fence.Revision++
	m.states <- proto.CloneOf(m.Desired)
}

// Deploy deploys a bundle and returns the next result.
func (m *Manager) Deploy(name string, bundle, signature []byte) *nodev1.ModuleResult {
	m.Module(name).Assignment = m.Assign(bundle, signature)
	m.Send()
	return m.Result()
}

// Undeploy undeploys a module and returns the next result.
func (m *Manager) Undeploy(name string) *nodev1.ModuleResult {
	m.generation++
	m.Module(name).Assignment = &nodev1.ModuleAssignment{Generation: m.generation}
	m.Send()
	return m.Result()
}

// Result waits for the next report. It returns nil if that is not the result of an assignment.
func (m *Manager) Result() *nodev1.ModuleResult { return (<-m.Reports).GetResult() }

// stream is the agent's end of the stream.
type stream struct {
	ctx     context.Context
	manager *Manager
}

func (s stream) Send(r *nodev1.ModuleReport) error {
	select {
	case s.manager.Reports <- r:
		return nil
	case <-s.ctx.Done():
		return s.ctx.Err()
	}
}

func (s stream) Recv() (*nodev1.DesiredModules, error) {
	select {
	case desired := <-s.manager.states:
		return desired, nil
	case <-s.ctx.Done():
		return nil, s.ctx.Err()
	}
}
