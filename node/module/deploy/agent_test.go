//go:build linux

package deploy_test

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"errors"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/fstest"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/actor"
	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
	"trivet/modules"
	"trivet/node/module/deploy"
	"trivet/node/module/instance"
	modulev1 "trivet/proto/trivet/module/v1"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/test/kit/deploytest"
	_ "trivet/test/kit/strict"
)

var errKilled = errs.Errorf(codes.Aborted, "signal: killed")

// fakeModule runs until its context is canceled.
type fakeModule struct {
	ctx     context.Context
	exit    context.CancelCauseFunc
	version string
	scope   *modulev1.Scope
}

func (m *fakeModule) Done() <-chan struct{} { return m.ctx.Done() }
func (m *fakeModule) Err() error            { return context.Cause(m.ctx) }
func (m *fakeModule) Stop() error           { m.exit(nil); return nil }

// fixture is an agent with fake modules. A version named "STEP-FAULT", such as
// "fetch-hangs" or "start-fails", injects that fault.
type fixture struct {
	*deploytest.Manager
	t *testing.T

	mu       sync.Mutex
	started  []*fakeModule // guarded by mu
	noFaults bool          // guarded by mu
}

// withFixture runs test with a fake clock. A missing response fails as a deadlock.
func withFixture(t *testing.T, test func(*fixture), trusted ...ed25519.PublicKey) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		f := &fixture{t: t}
		t.Cleanup(func() { f.wantRunning() }) // after the agent is closed
		f.Manager = deploytest.Connect(t, deploy.Config{
			Trusted: trusted,
			Fetch: func(ctx context.Context, digest modbundle.Digest) ([]byte, []byte, error) {
				raw, signature, err := f.Fetch(ctx, digest)
				return raw, signature, errors.Join(err, f.injectFault(ctx, "fetch", raw))
			},
			Check: func(ctx context.Context, b *modbundle.Bundle, _ *modulev1.Scope) error {
				return f.injectFault(ctx, "check", b.Source)
			},
			Start: f.start,
		})
		test(f)
		f.wantNoResponse()
	})
}

func (f *fixture) injectFault(ctx context.Context, step string, manifest []byte) error {
	f.mu.Lock()
	disabled := f.noFaults
	f.mu.Unlock()
	switch {
	case disabled:
	case bytes.Contains(manifest, []byte(step+"-hangs")):
		defer actor.AllowStall(ctx)() // as for a download or a compilation
		<-ctx.Done()
		return ctx.Err()
	case bytes.Contains(manifest, []byte(step+"-fails")):
		return errors.New(step + " failed " + strings.Repeat("x", 8<<10))
	case bytes.Contains(manifest, []byte(step+"-panics")):
		panic("planted in " + step)
	case bytes.Contains(manifest, []byte(step+"-stumbles")):
		f.heal()
		panic("planted once in " + step)
	}
	return nil
}

func (f *fixture) start(ctx context.Context, b *modbundle.Bundle, scope *modulev1.Scope) (deploy.Running, error) {
	if err := f.injectFault(ctx, "start", b.Source); err != nil {
		return nil, err
	}
	m := &fakeModule{version: b.Manifest.Version, scope: scope}
	m.ctx, m.exit = context.WithCancelCause(context.Background())
	f.mu.Lock()
	defer f.mu.Unlock()
	f.started = append(f.started, m)
	return m, nil
}

// modules waits until the agent is idle and returns all modules started so far.
func (f *fixture) modules() []*fakeModule {
	synctest.Wait()
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.Clone(f.started)
}

// execSnoop is shared, because analyzing its programs takes longer than most tests.
var execSnoop = sync.OnceValues(func() (*modbundle.Bundle, error) { return modules.Bundle("exec-snoop") })

func (f *fixture) assign(version string) *nodev1.ModuleAssignment {
	f.t.Helper()
	builtin, err := execSnoop()
	if err != nil {
		f.t.Fatal(err)
	}
	b := *builtin
	b.Source = bytes.Replace(b.Source, []byte(b.Manifest.Version), []byte(version), 1)
	raw, err := b.Pack()
	if err != nil {
		f.t.Fatal(err)
	}
	return f.Assign(raw, nil)
}

func (f *fixture) send(id string, a *nodev1.ModuleAssignment) {
	f.Module(id).Assignment = a
	f.Send()
	synctest.Wait()
}

// check requests a pre-flight check for a rollout that is named after the version.
func (f *fixture) check(module, version string) {
	f.Module(module).Preflight = &nodev1.Preflight{Rollout: version, Digest: f.assign(version).GetDigest()}
	f.Send()
	synctest.Wait()
}

func (f *fixture) mustDeploy(id, version string) {
	f.t.Helper()
	f.send(id, f.assign(version))
	f.wantSuccess(f.Result(), id)
}

// isCurrent reports whether resp is about a module's latest assignment.
func (f *fixture) isCurrent(resp *nodev1.ModuleResult, id string) bool {
	return resp.GetModule() == id && resp.GetGeneration() == f.Module(id).GetAssignment().GetGeneration()
}

func (f *fixture) wantSuccess(resp *nodev1.ModuleResult, id string) {
	f.t.Helper()
	if !f.isCurrent(resp, id) || resp.GetProblem() != "" {
		f.t.Fatalf("response = %v, want success for %s", resp, id)
	}
}

func (f *fixture) wantFailure(resp *nodev1.ModuleResult, id, text string) {
	f.t.Helper()
	desc := resp.GetProblem()
	if !f.isCurrent(resp, id) || !strings.Contains(desc, text) || len(desc) > 4<<10 {
		f.t.Fatalf("response = %v, want a failure for %s with %q in at most 4 KiB", resp, id, text)
	}
}

// wantNoResponse advances the fake clock past any restart backoff.
func (f *fixture) wantNoResponse() {
	f.t.Helper()
	select {
	case resp := <-f.Reports:
		f.t.Fatalf("unexpected response %v", resp)
	case <-time.After(time.Hour):
	}
}

func (f *fixture) wantRunning(versions ...string) {
	f.t.Helper()
	var got []string
	for _, m := range f.modules() {
		if m.Err() == nil {
			got = append(got, m.version)
		}
	}
	if !slices.Equal(got, versions) {
		f.t.Errorf("running versions = %q, want %q", got, versions)
	}
}

func (f *fixture) wantStarts(want int) {
	f.t.Helper()
	if got := len(f.modules()); got != want {
		f.t.Errorf("modules started = %d, want %d", got, want)
	}
}

func (f *fixture) wantNoActors() {
	f.t.Helper()
	synctest.Wait()
	if kinds := f.Actors.Stats().Kinds; kinds["module"].Live+kinds["preflight"].Live != 0 {
		f.t.Errorf("actors are still live: %+v", kinds)
	}
}

func TestRequestsAreIdempotent(t *testing.T) {
	withFixture(t, func(f *fixture) {
		first := f.assign("v1")
		for range 2 {
			f.send("m", first)
			f.wantSuccess(f.Result(), "m")
			f.Reconnect()
		}
		f.mustDeploy("m", "v1")
		f.wantStarts(1)
		f.wantRunning("v1")

		f.mustDeploy("m", "v2")
		f.wantRunning("v2")

		f.wantSuccess(f.Undeploy("m"), "m")
		f.wantRunning()
		f.wantSuccess(f.Undeploy("m"), "m")
		f.wantNoActors()
	})
}

func TestFailuresAreReported(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.send("m", f.assign("start-fails"))
		f.wantFailure(f.Result(), "m", "start failed")
		f.heal()
		f.mustDeploy("m", "start-fails")

		f.modules()[0].exit(errors.New("guest trapped"))
		f.wantFailure(f.Result(), "m", "guest trapped")
		f.wantNoResponse()
		f.mustDeploy("m", "start-fails")

		source, err := modbundle.FromTricorder(fstest.MapFS{"m.json": {Data: []byte(`{"name": "m", "ebpf": {"code": "int x;"}}`)}}, "m.json")
		if err != nil {
			f.t.Fatal(err)
		}
		raw, err := source.Pack()
		if err != nil {
			f.t.Fatal(err)
		}
		for want, assignment := range map[string]*nodev1.ModuleAssignment{
			"bundle not found":      {Digest: modbundle.DigestOf(nil).String()},
			"invalid bundle digest": {Digest: "sha256:"},
			"--source-only":         f.Assign(raw, nil),
		} {
			f.send("m", assignment)
			f.wantFailure(f.Result(), "m", want)
		}
		f.wantStarts(2)
		f.wantRunning("start-fails")
	})
}

func TestBrokenVersionLeavesWorkingVersionRunning(t *testing.T) {
	for version, starts := range map[string]int{"fetch-fails": 1, "check-fails": 1, "start-fails": 2, "check-panics": 7, "start-panics": 2} {
		t.Run(version, func(t *testing.T) {
			withFixture(t, func(f *fixture) {
				f.mustDeploy("m", "v1")
				f.send("m", f.assign(version))
				f.wantFailure(f.Result(), "m", "failed")
				f.wantNoResponse() // restarting v1 is not a success of the new version
				f.wantRunning("v1")
				f.wantStarts(starts)
			})
		})
	}
}

func TestHangingRequestDelaysNoUndeploy(t *testing.T) {
	for _, version := range []string{"fetch-hangs", "check-hangs", "start-hangs"} {
		t.Run(version, func(t *testing.T) {
			withFixture(t, func(f *fixture) {
				f.mustDeploy("m", "v1")
				f.mustDeploy("other", "v1")
				f.check("m", "check-hangs")
				f.send("m", f.assign(version))

				f.wantSuccess(f.Undeploy("other"), "other")
				f.wantSuccess(f.Undeploy("m"), "m")
				f.wantRunning()
			})
		})
	}
}

func TestPreflightStartsNothing(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.check("good", "v1")
		if got := (<-f.Reports).GetPreflight(); got.GetRollout() != "v1" || got.GetProblem() != "" {
			f.t.Errorf("result = %v, want a pass", got)
		}
		f.check("bad", "check-fails")
		if got := (<-f.Reports).GetPreflight(); got.GetRollout() != "check-fails" || !strings.Contains(got.GetProblem(), "check failed") {
			f.t.Errorf("result = %v, want a failure", got)
		}
		f.wantStarts(0)
		f.wantNoActors()
	})
}

func TestCrashedWorkerIsRestarted(t *testing.T) {
	withFixture(t, func(f *fixture) {
		const restarts = 5
		f.mustDeploy("m", "v1")
		for i := range restarts {
			f.modules()[i].exit(errKilled)
			f.wantFailure(f.Result(), "m", "killed")
			f.wantSuccess(f.Result(), "m")
			f.wantRunning("v1")
		}
		f.modules()[restarts].exit(errKilled)
		f.wantFailure(f.Result(), "m", "killed")
		f.wantNoResponse()
		if got := f.Actors.Stats().Kinds["module"]; got.Restarts != restarts || got.Quarantined != 1 {
			f.t.Errorf("actor stats = %+v, want %d restarts, then quarantine", got, restarts)
		}
		f.mustDeploy("m", "v1") // the manager's retry
	})
}

func TestFullMailboxKeepsTheLatestAssignment(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.mustDeploy("m", "v1")
		f.modules()[0].exit(errKilled)
		f.wantFailure(f.Result(), "m", "killed")
		// The actor handles nothing until the fake clock ends its backoff.
		for range actor.DefaultCapacity {
			f.send("m", f.assign("v1"))
		}
		f.send("m", f.assign("v2"))
		f.wantSuccess(f.Result(), "m")
		if got := f.Actors.Stats().Kinds["module"].Full; got != 1 {
			f.t.Errorf("rejected messages = %d, want 1", got)
		}
		f.wantRunning("v2")
	})
}

func TestOverBudgetModuleStaysDetached(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.mustDeploy("m", "v1")
		f.modules()[0].exit(errs.New(codes.ResourceExhausted, instance.ReasonBudget, "over budget").WithHint("raise it"))
		f.wantFailure(f.Result(), "m", "over budget; raise it")
		f.wantNoResponse()
		f.Reconnect()
		f.send("m", f.assign("v1"))
		f.wantFailure(f.Result(), "m", "over budget")
		f.wantStarts(1)

		f.wantSuccess(f.Undeploy("m"), "m")
		f.mustDeploy("m", "v1")
	})
}

func TestUnsignedModuleIsRejected(t *testing.T) {
	key, _, err := ed25519.GenerateKey(nil)
	if err != nil {
		t.Fatal(err)
	}
	withFixture(t, func(f *fixture) {
		f.send("m", f.assign("v1"))
		f.wantFailure(f.Result(), "m", "not signed")
		f.wantStarts(0)
	}, key)
}

func (f *fixture) heal() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.noFaults = true
}

func TestOnePanicLosesNoRequest(t *testing.T) {
	for _, version := range []string{"fetch-stumbles", "check-stumbles", "start-stumbles"} {
		t.Run(version, func(t *testing.T) {
			withFixture(t, func(f *fixture) {
				f.mustDeploy("m", "v1")
				f.mustDeploy("m", version)
				f.wantRunning(version)
			})
		})
	}
}

func TestQuarantinedModuleIsTriedAgain(t *testing.T) {
	withFixture(t, func(f *fixture) {
		for _, id := range []string{"kept", "deleted"} {
			f.send(id, f.assign("start-panics"))
			f.wantFailure(f.Result(), id, "internal error")
		}
		f.wantSuccess(f.Undeploy("deleted"), "deleted")
		f.heal()
		f.wantSuccess(f.Result(), "kept")
		f.wantRunning("start-panics")
	})
}

func TestChangeOfScopeRestartsModule(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.mustDeploy("m", "1")
		scoped := f.assign("1")
		scoped.Scope = &modulev1.Scope{Namespaces: []string{"shop"}}
		f.send("m", scoped)
		f.wantSuccess(f.Result(), "m")
		f.wantRunning("1")
		if all := f.modules(); len(all) != 2 || !slices.Equal(all[1].scope.GetNamespaces(), []string{"shop"}) {
			f.t.Errorf("started %v, want a second run for shop", all)
		}
	})
}

func TestModuleEndsWithoutManager(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.Module("m").EndsAt = time.Now().Add(time.Hour).UnixNano()
		f.mustDeploy("m", "1")
		f.wantNoResponse()
		f.wantRunning("1")
		f.wantFailure(f.Result(), "m", "reached its end")
		f.wantRunning()
	})
}
