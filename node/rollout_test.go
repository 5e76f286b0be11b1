//go:build linux

package node_test

import (
	"context"
	"errors"
	"maps"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"

	"sigs.k8s.io/yaml"

	"trivet/internal/config"
	"trivet/internal/timing/retry"
	"trivet/test/kit/wait"
)

// An instance is a node daemon that stands for one pod of a DaemonSet.
type instance struct {
	t      *testing.T
	cmd    *exec.Cmd
	log    string
	exited chan struct{}
}

// startInstance runs a daemon on the fixture's state directory, with some settings
// overridden.
func (r *fixture) startInstance(id string, overrides map[string]any) *instance {
	r.t.Helper()
	settings := map[string]any{"instance": id, "listen": "127.0.0.1:0"}
	raw, err := os.ReadFile(r.config)
	err = errors.Join(err, yaml.Unmarshal(raw, &settings))
	maps.Copy(settings, overrides)
	path := filepath.Join(r.dir, id+".yaml")
	log, logErr := os.CreateTemp(r.dir, id+".log")
	if err := errors.Join(err, logErr, config.Save(path, settings, 0o600)); err != nil {
		r.t.Fatal(err)
	}
	defer log.Close()
	in := &instance{t: r.t, cmd: exec.Command(os.Args[0], nodeArg, path), log: log.Name(), exited: make(chan struct{})}
	in.cmd.Stderr = log
	if err := in.cmd.Start(); err != nil {
		r.t.Fatal(err)
	}
	go func() {
		defer close(in.exited)
		_ = in.cmd.Wait() // see awaitExit
	}()
	r.t.Cleanup(func() {
		in.signal(syscall.SIGTERM)
		<-in.exited
		if r.t.Failed() {
			text, _ := os.ReadFile(in.log)
			r.t.Logf("log of instance %s:\n%s", id, text)
		}
	})
	return in
}

func (in *instance) signal(s syscall.Signal) { _ = in.cmd.Process.Signal(s) }

func (in *instance) awaitLog(text string) {
	in.t.Helper()
	wait.Until(in.t, "the log message "+text, func() bool {
		log, _ := os.ReadFile(in.log)
		return strings.Contains(string(log), text)
	})
}

func (in *instance) awaitExit(code int) {
	in.t.Helper()
	wait.Until(in.t, "an instance to exit", func() bool { return hasExited(in.cmd.Process.Pid) })
	<-in.exited
	if in.cmd.ProcessState.ExitCode() != code {
		in.t.Errorf("instance ended with %v, want exit status %d", in.cmd.ProcessState, code)
	}
}

// startIntercepted starts the first instance and an intercept.
func (r *fixture) startIntercepted() *instance {
	r.t.Helper()
	r.serveLaptop()
	first := r.startInstance("first", nil)
	r.awaitGreeting("app")
	r.intercept()
	return first
}

// expectIntercepted checks that all new connections are intercepted until stop is called.
func (r *fixture) expectIntercepted() (stop func()) {
	ctx, cancel := context.WithCancel(r.t.Context())
	var wg sync.WaitGroup
	wg.Go(func() {
		for retry.Sleep(ctx, echoInterval/5) == nil {
			if got := r.greeting(4); got != "laptop" {
				r.t.Errorf("greeting = %q, want laptop", got)
				return
			}
		}
	})
	return func() {
		cancel()
		wg.Wait()
		if log := r.manager.State().Log; slices.Contains(log, "depart "+session) {
			r.t.Errorf("agent session was ended: %v", log)
		}
	}
}

func (r *fixture) finishStreams(streams []*echoStream) {
	r.t.Helper()
	r.awaitProgress(streams)
	for _, x := range streams {
		close(x.stop)
		if err := <-x.ended; err != nil {
			r.t.Error(err)
		}
	}
}

func TestBrokenInstanceDoesNotTakeOver(t *testing.T) {
	t.Parallel()
	r := newProxyFixture(t)
	first := r.startIntercepted()
	defer r.expectIntercepted()()
	pid := r.trafficPID()

	isolated := r.startInstance("isolated", map[string]any{"servers": []string{"127.0.0.1:1"}})
	isolated.awaitLog("process=traffic")
	if code, _ := r.admin("/readyz"); code != http.StatusServiceUnavailable {
		t.Errorf("readiness without a manager = %d", code)
	}
	isolated.signal(syscall.SIGTERM)
	isolated.awaitExit(0)
	first.awaitLog("registering the node again")

	incompatible := r.startInstance("incompatible", map[string]any{"steal": "auto"})
	incompatible.awaitExit(1)
	incompatible.awaitLog("steal has changed")
	if now := r.trafficPID(); now != pid {
		t.Errorf("traffic PID = %d, want %d", now, pid)
	}
}

func TestSupersededInstanceStandsBy(t *testing.T) {
	t.Parallel()
	r := newProxyFixture(t)
	first := r.startIntercepted()
	stop := sync.OnceFunc(r.expectIntercepted())
	defer stop()
	second := r.startInstance("second", nil)
	first.awaitLog("handed over")
	streams := r.openStreams(1, "laptop")
	oldPID := r.trafficPID()

	// The kubelet restarts the old container.
	first.signal(syscall.SIGKILL)
	first = r.startInstance("first", nil)
	first.awaitLog("standing by")
	if code, body := r.admin("/readyz"); code != http.StatusOK || r.trafficPID() != oldPID {
		t.Errorf("readiness = %d %s, traffic PID = %d; want 200 and %d", code, body, r.trafficPID(), oldPID)
	}

	// A rollback deletes the new pod.
	second.signal(syscall.SIGTERM)
	first.awaitLog("took over")
	r.finishStreams(streams)
	second.awaitExit(0)
	stop()

	// A new pod crashes after taking over.
	third := r.startInstance("third", nil)
	third.awaitLog("took over")
	third.signal(syscall.SIGKILL)
	first.awaitLog("node starting")
	r.awaitGreeting("laptop")
}
