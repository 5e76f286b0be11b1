//go:build linux

package agent

import (
	"context"
	"io"
	"strings"
	"testing"

	"trivet/node/traffic/sourceip"
	"trivet/node/traffic/steal"
	"trivet/node/workload"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/test/kit/fakemanager"
)

// A sourcelessBackend cannot preserve source addresses.
type sourcelessBackend struct{ steal.Backend }

func (sourcelessBackend) CheckSourceIP() error {
	return &sourceip.Error{Reason: sourceip.ReasonUnsupported, Err: io.ErrNoProgress}
}

func TestFilterIsRefusedWithoutSourceAddresses(t *testing.T) {
	t.Parallel()
	r := newFixture(t, fixtureOptions{wrap: func(attach attachFunc) attachFunc {
		return func(ctx context.Context, p *workload.Pod) (steal.Backend, error) {
			backend, err := attach(ctx, p)
			return sourcelessBackend{backend}, err
		}
	}})
	r.manager.SetIntercepts(fakemanager.NewIntercept("client-1", "one", "echo", func(i *nodev1.Intercept) {
		i.HeaderFilters = map[string]string{"x-dev": "me"}
	}))
	r.manager.AwaitIntercept("client-1:one", inactive)
	if got := r.manager.State().Verdicts["client-1:one"].GetMessage(); !strings.Contains(got, "addresses of its other callers") {
		t.Errorf("message = %q", got)
	}
	r.awaitArmed(0)
}
