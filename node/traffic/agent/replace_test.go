//go:build linux

package agent

import (
	"errors"
	"slices"
	"strings"
	"sync"
	"testing"

	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/test/kit/fakemanager"
	"trivet/test/kit/wait"
)

// fakePauser records pause requests. If hold is set, they complete only on reply.
type fakePauser struct {
	mu       sync.Mutex
	requests []string     // guarded by mu
	waiting  []chan error // guarded by mu
	hold     bool
}

func (p *fakePauser) replace(uid string, containers []string) <-chan error {
	p.mu.Lock()
	defer p.mu.Unlock()
	done := make(chan error, 1)
	p.requests = append(p.requests, uid+": "+strings.Join(containers, " "))
	if p.hold {
		p.waiting = append(p.waiting, done)
	} else {
		done <- nil
	}
	return done
}

func (p *fakePauser) reply(err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, w := range p.waiting {
		w <- err
	}
	p.waiting, p.hold = nil, false
}

func (p *fakePauser) requested(want ...string) func() bool {
	return func() bool {
		p.mu.Lock()
		defer p.mu.Unlock()
		return slices.Equal(p.requests, want)
	}
}

func withReplace(i *nodev1.Intercept) { i.Replace = true }

func TestReplaceApprovedAfterPause(t *testing.T) {
	t.Parallel()
	p := &fakePauser{hold: true}
	r := newFixture(t, fixtureOptions{replace: p.replace})
	r.manager.SetIntercepts(fakemanager.NewIntercept("client-1", "one", "echo", withReplace))
	wait.Until(t, "the pause request", p.requested("uid-0: app"))
	if got := r.manager.State().Reviews; len(got) > 0 {
		t.Errorf("reviews before the pause = %v, want none", got)
	}
	p.reply(nil)
	r.awaitActive("client-1:one")
	r.manager.SetIntercepts()
	wait.Until(t, "the resume request", p.requested("uid-0: app", "uid-0: "))
	// An ordinary intercept pauses nothing.
	r.activate()
	if !p.requested("uid-0: app", "uid-0: ")() {
		t.Errorf("unexpected requests %q", p.requests)
	}
}

func withoutPort(i *nodev1.Intercept) { i.Port, i.Protocol, i.TargetPort = 0, "", 0 }

func TestReplaceWithoutPort(t *testing.T) {
	t.Parallel()
	p := new(fakePauser)
	r := newFixture(t, fixtureOptions{replace: p.replace})
	r.manager.SetIntercepts(fakemanager.NewIntercept("client-1", "one", "echo", withReplace, withoutPort))
	r.awaitActive("client-1:one")
	r.manager.SetIntercepts()
	wait.Until(t, "a pause and a resume request", p.requested("uid-0: app", "uid-0: "))
}

func TestReplaceWithoutPortNeedsThePause(t *testing.T) {
	t.Parallel()
	r := newFixture(t, fixtureOptions{})
	r.manager.SetIntercepts(fakemanager.NewIntercept("client-1", "one", "echo", withReplace, withoutPort))
	r.expectRejection("not run by containerd")
}

func TestReplaceRejectedWhenPauseFails(t *testing.T) {
	t.Parallel()
	p := &fakePauser{hold: true}
	r := newFixture(t, fixtureOptions{replace: p.replace})
	r.manager.SetIntercepts(fakemanager.NewIntercept("client-1", "one", "echo", withReplace))
	wait.Until(t, "the pause request", p.requested("uid-0: app"))
	p.reply(errors.New("freezer unavailable"))
	r.expectRejection("freezer unavailable")
	wait.Until(t, "the resume request", p.requested("uid-0: app", "uid-0: "))
}

func TestPauseRetriedForActiveIntercept(t *testing.T) {
	t.Parallel()
	p := &fakePauser{hold: true}
	r := newFixture(t, fixtureOptions{replace: p.replace})
	r.manager.SetIntercepts(fakemanager.NewIntercept("client-1", "one", "echo", withReplace, func(i *nodev1.Intercept) {
		i.State = active
	}))
	wait.Until(t, "the pause request", p.requested("uid-0: app"))
	p.reply(errors.New("containerd unreachable"))
	wait.Until(t, "a second pause request", p.requested("uid-0: app", "uid-0: app"))
	r.manager.SetIntercepts()
	wait.Until(t, "the resume request", p.requested("uid-0: app", "uid-0: app", "uid-0: "))
}

func TestRetireResumesContainer(t *testing.T) {
	t.Parallel()
	p := &fakePauser{}
	r := newFixture(t, fixtureOptions{replace: p.replace})
	r.activate(withReplace)
	if err := r.agent.Retire(t.Context()); err != nil {
		t.Fatal(err)
	}
	if !p.requested("uid-0: app", "uid-0: ")() {
		t.Errorf("unexpected requests %q", p.requests)
	}
}

func TestContainerRunsWithoutManager(t *testing.T) {
	t.Parallel()
	p := &fakePauser{}
	r := newFixture(t, fixtureOptions{replace: p.replace})
	r.activate(withReplace)
	r.servers[0].Kill()
	wait.Until(t, "the resume request", p.requested("uid-0: app", "uid-0: "))
	r.servers[0].Start()
	wait.Until(t, "another pause request", p.requested("uid-0: app", "uid-0: ", "uid-0: app"))
}
