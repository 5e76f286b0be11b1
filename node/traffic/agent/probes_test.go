//go:build linux

package agent

import (
	"strings"
	"testing"

	"trivet/node/workload"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/test/kit/fakemanager"
)

func execProbe() []*nodev1.Probe {
	return []*nodev1.Probe{{Kind: nodev1.Probe_KIND_EXEC, Purpose: "readiness", Command: []string{"/check.sh"}}}
}

func TestReplaceRefusedForExecProbe(t *testing.T) {
	t.Parallel()
	for hint, intercept := range map[string]*nodev1.Intercept{
		"intercept it without --replace": fakemanager.NewIntercept("client-1", "one", "echo", withReplace),
		"scale the workload to zero":     fakemanager.NewIntercept("client-1", "one", "echo", withReplace, withoutPort),
	} {
		r := newFixture(t, fixtureOptions{pod: func(pod *workload.Pod) { pod.Containers[0].Spec = &nodev1.ContainerSpec{Probes: execProbe()} }})
		r.manager.SetIntercepts(intercept)
		if got := r.expectRejection("its readiness probe is an exec probe").GetHint(); !strings.HasPrefix(got, hint) {
			t.Errorf("hint = %q, want %q", got, hint)
		}
	}
}

func TestReplaceIgnoresExecProbeOfSidecar(t *testing.T) {
	t.Parallel()
	pod := testPod()
	pod.Containers[1].Spec = &nodev1.ContainerSpec{Probes: execProbe()}
	r := new(routeState)
	r.Container, r.Replace, r.waiting = pod.Containers[0].Name, true, true
	if err := (&driver{cfg: &Config{Pod: pod}}).checkReplace(r); err != nil {
		t.Errorf("checkReplace() = %v, want nil", err)
	}
}
