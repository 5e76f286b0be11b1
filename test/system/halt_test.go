//go:build e2e

package system

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"trivet/test/kit/devtest"
	"trivet/test/kit/fault"
	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

// A haltFixture is a cluster whose servers can be made to panic on a setting.
type haltFixture struct {
	*harness.Cluster
	exe string
}

func (f haltFixture) faults(server int) devtest.FaultFile {
	return devtest.FaultFile(f.Dev.Path(f.Dev.Servers[server].Name + ".faults"))
}

// plant makes the servers panic on key, or on nothing if it is empty.
func (f haltFixture) plant(t *testing.T, key string, servers ...int) {
	t.Helper()
	for _, i := range servers {
		requireNoError(t, f.faults(i).Set(fault.Faults{PanicKey: key}))
	}
}

// restartAll kills all servers, calls meanwhile for each, and starts them.
func (f haltFixture) restartAll(t *testing.T, meanwhile func(server int)) {
	t.Helper()
	for _, s := range f.Dev.Servers {
		if !s.Running() {
			t.Fatalf("%s has exited", s.Name)
		}
		requireNoError(t, s.Kill())
	}
	for i := range f.Dev.Servers {
		meanwhile(i)
	}
	for _, s := range f.Dev.Servers {
		requireNoError(t, s.Start())
	}
}

// awaitHalted waits until doctor names an entry for each of the servers, and returns its number.
func (f haltFixture) awaitHalted(t *testing.T, servers ...int) (entry string) {
	t.Helper()
	wait.For(t, waitTimeout, "doctor names the entry", func() error {
		r := f.Trivet(t, harness.OperatorContext, "doctor")
		for _, i := range servers {
			m := regexp.MustCompile(f.Dev.Servers[i].Name + ` +log +critical +cannot apply log entry (\d+)`).FindStringSubmatch(r.Out)
			if m == nil || r.Code != 1 {
				return fmt.Errorf("exit %d:\n%s%s", r.Code, r.Out, r.Err)
			}
			entry = m[1]
		}
		return nil
	})
	return entry
}

// haltAll sets a key on which all servers panic, and returns the number of its entry.
func (f haltFixture) haltAll(t *testing.T, key string) string {
	t.Helper()
	f.plant(t, key, 0, 1, 2)
	if r := f.Trivet(t, harness.OperatorContext, "admin", "set", key, "v", "--timeout", "3s"); r.Code == 0 {
		t.Fatal("a write that no server applied was acknowledged")
	}
	return f.awaitHalted(t, 0, 1, 2)
}

// wantRepaired checks that all servers work and agree, and that they have the keys.
func (f haltFixture) wantRepaired(t *testing.T, keys ...string) {
	t.Helper()
	awaitDoctor(t, f.Cluster, 0, "")
	f.MustRun(t, "admin", "set", "custom/repaired", t.Name())
	f.WantSameState(t)
	for _, key := range keys {
		f.MustRun(t, "admin", "get", key)
	}
}

// followRunbook runs the runbook's recovery on a stopped server, with the binary that has the bug.
func (f haltFixture) followRunbook(t *testing.T, server int, entries string) {
	t.Helper()
	page, err := os.ReadFile("../../docs/guides/runbook.md")
	requireNoError(t, err)
	step := regexp.MustCompile(`\$ sudo -u trivet trivet (admin server recover .*)\n *(.*) \[57\]`).FindStringSubmatch(string(page))
	if step == nil {
		t.Fatal("the runbook has no recovery")
	}
	wait.For(t, waitTimeout, "the recovery succeeds", func() error {
		adapt := strings.NewReplacer("57", entries, "/var/lib/trivet-server/data", f.Dev.Path(f.Dev.Servers[server].Name)).Replace
		cmd := exec.CommandContext(t.Context(), f.exe, strings.Fields(adapt(step[1]))...)
		cmd.Env = append(os.Environ(), f.faults(server).Variable())
		out, err := cmd.CombinedOutput()
		// A retry of the write can reach the log through a server that has yet to halt.
		if more := regexp.MustCompile(`pass --skip-entries (` + entries + `,\S+)`).FindSubmatch(out); more != nil {
			entries = string(more[1])
		}
		if err != nil || !strings.Contains(string(out), adapt(step[2])) {
			return fmt.Errorf("%s: %s\n%s", cmd, cmd.ProcessState, out)
		}
		return nil
	})
}

func TestEntryThatPanics(t *testing.T) {
	harness.Require(t, harness.NGINX)
	f := startFaultyServers(t)
	f.StartAppAndNode(t)
	f.Intercept(t, harness.InterceptOptions{Name: "main", LocalPort: harness.StartLocal(t).Port, Args: []string{"--via", "relay"}})
	awaitIntercepted := func(t *testing.T) {
		t.Helper()
		wait.For(t, waitTimeout, "the intercept works", func() error {
			return harness.CheckBackend(harness.GetConcurrently(harness.Deadline(t, waitTimeout), 1, f.V4), harness.Local)
		})
	}

	t.Run("the server that applied it carries on", func(t *testing.T) {
		f.MakeLeader(t, 0)
		f.plant(t, "custom/some", 0, 1)
		f.MustRun(t, "admin", "set", "custom/some", "v")
		f.awaitHalted(t, 0, 1)
		f.MustRun(t, "admin", "set", "custom/later", "v")
		awaitIntercepted(t)
		for i := range 2 {
			f.plant(t, "", i)
			requireNoError(t, f.Dev.Servers[i].Stop())
			f.Restart(t, i)
		}
		f.wantRepaired(t, "custom/some", "custom/later")
	})

	t.Run("a corrected build applies it", func(t *testing.T) {
		f.haltAll(t, "custom/all")
		awaitIntercepted(t)
		f.restartAll(t, func(i int) { f.plant(t, "", i) })
		f.wantRepaired(t, "custom/later", "custom/all")
	})

	t.Run("an entry that the previous build applied is not left out", func(t *testing.T) {
		s := f.Dev.Servers[0]
		requireNoError(t, s.Kill())
		f.plant(t, "custom/all", 0)
		dir := t.TempDir()
		requireNoError(t, os.CopyFS(dir, os.DirFS(f.Dev.Path(s.Name))))
		cmd := exec.Command(f.exe, "admin", "server", "recover", "self="+f.Dev.Addresses[0], "--dir", dir, "--force")
		cmd.Env = append(f.Env(harness.OperatorContext), f.faults(0).Variable())
		if out, err := cmd.CombinedOutput(); err == nil || !strings.Contains(string(out), "has applied it before") {
			t.Errorf("recover: %v, want a refusal:\n%s", err, out)
		}
		f.plant(t, "", 0)
		f.Restart(t, 0)
	})

	t.Run("the runbook leaves it out", func(t *testing.T) {
		f.MustRun(t, "admin", "set", "custom/last", "v")
		entry := f.haltAll(t, "custom/poison")
		f.restartAll(t, func(int) {})
		if again := f.awaitHalted(t, 0, 1, 2); again != entry {
			t.Errorf("after a restart, the servers stop at entry %s, want %s", again, entry)
		}
		awaitIntercepted(t)
		for _, args := range [][]string{{"list"}, {"doctor"}, {"status"}} {
			r := f.Trivet(t, harness.ClientContext, args...)
			if isList := args[0] == "list"; (r.Code == 0) != isList || !strings.Contains(r.Out+r.Err, "log entry "+entry) {
				t.Errorf("a user's %s does not name the entry, or has the wrong exit code %d:\n%s%s", args, r.Code, r.Out, r.Err)
			}
		}

		f.restartAll(t, func(i int) { f.followRunbook(t, i, entry) })
		f.wantRepaired(t, "custom/some", "custom/all", "custom/last")
		if r := f.Trivet(t, harness.OperatorContext, "admin", "get", "custom/poison"); r.Code == 0 {
			t.Errorf("the entry that was left out has had an effect: %s", r.Out)
		}
		awaitIntercepted(t)
	})
}

func TestEntryThatHangs(t *testing.T) {
	exe := harness.Binary(t, fault.Tag)
	t.Parallel()
	f := haltFixture{harness.StartServersWithBinary(t, exe), exe}
	s := f.Dev.Servers[0]
	requireNoError(t, s.Stop())
	requireNoError(t, f.faults(0).Set(fault.Faults{HangKey: "custom/hang"}))
	s.Env = append(s.Env, f.faults(0).Variable())
	f.Restart(t, 0)
	f.MakeLeader(t, 0)
	f.Trivet(t, harness.OperatorContext, "admin", "set", "custom/hang", "v", "--timeout", "3s")

	code, err := s.Wait(harness.Deadline(t, serverHangTimeout))
	requireNoError(t, err)
	if log, _ := s.LogSince(0); code == 0 || !strings.Contains(log, "fault.PutConfig") {
		t.Fatalf("the leader exited with %d, want a failure and the stack:\n%s", code, log)
	}
	f.MustRun(t, "admin", "set", "custom/later", "v")

	// The next process hangs at the same entry, and stays up.
	requireNoError(t, s.Start())
	wait.For(t, serverHangTimeout, "it stays up", func() error {
		if log, _ := s.LogSince(0); !strings.Contains(log, "staying up") {
			return errors.New("its log does not say so")
		}
		return nil
	})
	awaitDoctor(t, f.Cluster, 1, "the server is hung: reads do not complete")

	requireNoError(t, s.Stop())
	f.plant(t, "", 0)
	f.Restart(t, 0)
	f.wantRepaired(t, "custom/hang", "custom/later")
	awaitDoctor(t, f.Cluster, 0, "the server restarted because")
}
