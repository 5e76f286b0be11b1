package agent

import (
	"errors"
	"slices"
	"strings"
	"sync"
	"testing"

	"trivet/node/internal/managertest"
	"trivet/proto/telepresence/manager"
	"trivet/test/wait"
)

// pauser notes what is to be paused, and answers when it is told to.
type pauser struct {
	mu      sync.Mutex
	wishes  []string     // guarded by mu
	waiting []chan error // guarded by mu
	hold    bool
}

func (p *pauser) replace(uid string, containers []string) <-chan error {
	p.mu.Lock()
	defer p.mu.Unlock()
	done := make(chan error, 1)
	p.wishes = append(p.wishes, uid+": "+strings.Join(containers, " "))
	if p.hold {
		p.waiting = append(p.waiting, done)
	} else {
		done <- nil
	}
	return done
}

func (p *pauser) answer(err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, w := range p.waiting {
		w <- err
	}
	p.waiting, p.hold = nil, false
}

func (p *pauser) asked(want ...string) func() bool {
	return func() bool {
		p.mu.Lock()
		defer p.mu.Unlock()
		return slices.Equal(p.wishes, want)
	}
}

func replacing(i *manager.InterceptInfo) { i.Spec.Replace = true }

func TestInterceptIsApprovedOnceTheAppIsAway(t *testing.T) {
	t.Parallel()
	p := &pauser{hold: true}
	r := newRig(t, rigOptions{replace: p.replace})
	r.manager.SetIntercepts(managertest.Intercept("client-1", "one", "echo", replacing))
	wait.Until(t, "the wish for a pause", p.asked("uid-0: app"))
	if got := r.manager.State().Reviews; len(got) > 0 {
		t.Errorf("reviews before the app is away: %v", got)
	}
	p.answer(nil)
	r.awaitActive("client-1:one")
	r.manager.SetIntercepts()
	wait.Until(t, "the wish for its end", p.asked("uid-0: app", "uid-0: "))
	// One that does not replace the app needs no pause.
	r.activate()
	if !p.asked("uid-0: app", "uid-0: ")() {
		t.Errorf("wishes are %q", p.wishes)
	}
}

func TestInterceptIsRefusedWhenTheAppStays(t *testing.T) {
	t.Parallel()
	p := &pauser{hold: true}
	r := newRig(t, rigOptions{replace: p.replace})
	r.manager.SetIntercepts(managertest.Intercept("client-1", "one", "echo", replacing))
	wait.Until(t, "the wish for a pause", p.asked("uid-0: app"))
	p.answer(errors.New("there is no freezer"))
	r.manager.Await("a refusal", func(s managertest.State) bool {
		i := s.Intercepts["client-1:one"]
		return i.GetDisposition() == manager.InterceptDispositionType_AGENT_ERROR && strings.Contains(i.GetMessage(), "there is no freezer")
	})
	wait.Until(t, "the wish for no pause", p.asked("uid-0: app", "uid-0: "))
}

func TestReplacingIsTriedAgainForAnActiveIntercept(t *testing.T) {
	t.Parallel()
	p := &pauser{hold: true}
	r := newRig(t, rigOptions{replace: p.replace})
	r.manager.SetIntercepts(managertest.Intercept("client-1", "one", "echo", replacing, func(i *manager.InterceptInfo) {
		i.Disposition = manager.InterceptDispositionType_ACTIVE
	}))
	wait.Until(t, "the wish for a pause", p.asked("uid-0: app"))
	p.answer(errors.New("containerd does not answer"))
	wait.Until(t, "another wish", p.asked("uid-0: app", "uid-0: app"))
	r.manager.SetIntercepts()
	wait.Until(t, "the wish for no pause", p.asked("uid-0: app", "uid-0: app", "uid-0: "))
}

func TestAppComesBackWithTheEndOfTheAgent(t *testing.T) {
	t.Parallel()
	p := &pauser{}
	r := newRig(t, rigOptions{replace: p.replace})
	r.activate(replacing)
	if err := r.agent.Retire(t.Context()); err != nil {
		t.Fatal(err)
	}
	if !p.asked("uid-0: app", "uid-0: ")() {
		t.Errorf("wishes are %q", p.wishes)
	}
}
