//go:build e2e

package system

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/metadata"

	"trivet/cluster/consensus/engine"
	"trivet/dev/devenv"
	"trivet/internal/output/render"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/test/kit/devtest"
	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

// minRestoredSessionTTL is the minimum time for which a session survives after a
// restore.
const minRestoredSessionTTL = 15 * time.Second

// TestRestoreOnFreshServers wipes the data of all servers and restores a snapshot.
// The servers keep only their credentials, and the node keeps running.
func TestRestoreOnFreshServers(t *testing.T) {
	harness.Require(t, harness.NGINX)
	c := harness.StartServers(t)
	c.Modules = true
	c.StartAppAndNode(t)
	saved, newer := newTestModule(t, "execs", "1.0.0"), newTestModule(t, "execs", "2.0.0")
	saved.deploy(t, c)
	marker := saved.startWatch(t, c).awaitNewRow(t)
	for range 3 { // the fresh servers will have a lower term
		c.MustRun(t, "admin", "server", "transfer")
	}
	local := harness.StartLocal(t)
	i := c.Intercept(t, harness.InterceptOptions{Name: "main", LocalPort: local.Port})
	runSnapshot := func(args ...string) harness.Result {
		t.Helper()
		return c.Trivet(t, harness.OperatorContext, append([]string{"admin", "snapshot"}, args...)...)
	}
	ctx := harness.Deadline(t, 2*time.Minute)
	if _, err := c.Ops.Clients[0].PutConfig(ctx, &operatorv1.PutConfigRequest{Key: "k", Value: []byte("before")}); err != nil {
		t.Fatal(err)
	}
	token, err := c.Ops.Clients[0].CreateToken(ctx, &operatorv1.CreateTokenRequest{Role: "viewer", NameGlob: "guest"})
	if err != nil {
		t.Fatal(err)
	}
	mallory, oscar := logIn(t, c, "viewer", "mallory"), logIn(t, c, "operator", "oscar")
	file := filepath.Join(c.Dir, "saved")
	if r := runSnapshot("save", file); r.Code != 0 {
		t.Fatal(r.Err)
	}
	c.MustRun(t, "admin", "identity", "deny", "viewer/mallory")
	c.MustRun(t, "admin", "identity", "deny", "operator/oscar")
	sessions := c.SessionIDs(t, 0)
	ids := serverIDs(t, c)
	// A restore in place downgrades one module, stops another and shows the node an epoch
	// that the snapshot does not know.
	unsaved := newTestModule(t, "unsaved", "1.0.0")
	unsaved.deploy(t, c)
	newer.deploy(t, c)
	saved.awaitUnloaded(t)
	c.MustRun(t, "admin", "snapshot", "restore", file, "--force")
	unsaved.awaitUnloaded(t)
	awaitDowngrade(t, c, newer, saved)
	newer.deploy(t, c)
	before := firstStatus(t, c)

	for _, p := range c.Dev.Servers {
		if err := p.Kill(); err != nil {
			t.Fatal(err)
		}
	}
	for _, p := range c.Dev.Servers {
		if err := os.RemoveAll(c.Dev.Path(p.Name)); err != nil {
			t.Fatal(err)
		}
		path := filepath.Join(c.Dir, p.Name+".yaml")
		config := loadConfig(t, path)
		config["backups"] = map[string]any{"interval": "2s", "dir": filepath.Join(c.Dir, "backups")}
		saveConfig(t, path, config)
		if err := p.Start(); err != nil {
			t.Fatal(err)
		}
	}
	if err := c.Dev.WaitAllReady(harness.Deadline(t, waitTimeout)); err != nil {
		t.Fatal(err)
	}
	// Reconnect: existing clients would not accept revisions older than those already
	// seen.
	fresh, err := devtest.Connect(harness.Deadline(t, waitTimeout), c.Dev)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(fresh.Close)
	c.Ops = fresh
	for _, id := range serverIDs(t, c) {
		if slices.Contains(ids, id) {
			t.Errorf("new server reuses ID %s", id)
		}
	}

	mallory.wantRefusal(t, "older than the servers")
	if r := c.Trivet(t, harness.OperatorContext, "doctor"); !strings.Contains(r.Out, "snapshot restore") {
		t.Errorf("doctor does not ask for the restore:\n%s", r.Out)
	}
	c.Trivet(t, harness.ClientContext, "list").WantFailure(t, render.ExitDenied, "older than the servers", "trivet login")
	if code, err := i.Wait(harness.Deadline(t, waitTimeout)); err != nil || code != render.ExitDenied {
		t.Errorf("the intercept of a user with a revoked certificate: exit %d, %v", code, err)
	}
	checkCorruptSnapshot(t, c, file)
	if r := runSnapshot("restore", file, "--force", "-o", "jsonl"); r.Code != 0 ||
		!strings.Contains(r.Err, "log in again") || !strings.Contains(r.Out, `"revocationsLost":true`) {
		t.Fatalf("restore: exit %d, want 0 and a warning: %s%s", r.Code, r.Out, r.Err)
	}
	restored := time.Now()
	c.WantSameState(t) // the first server need not be the one that served the restore
	after := firstStatus(t, c)
	if after.GetRestoreEpoch() <= before.GetRestoreEpoch() || after.GetClusterId() != before.GetClusterId() {
		t.Errorf("restore epoch %d of %s before, %d of %s after",
			before.GetRestoreEpoch(), before.GetClusterId(), after.GetRestoreEpoch(), after.GetClusterId())
	}
	lctx := metadata.AppendToOutgoingContext(ctx, engine.MetaConsistency, "linearizable")
	for n, op := range c.Ops.Clients {
		r, err := op.GetConfig(lctx, &operatorv1.GetConfigRequest{Key: "k"})
		if err != nil || string(r.GetValue()) != "before" {
			t.Errorf("server %d: the saved key is %q, %v", n, r.GetValue(), err)
		}
	}
	for n := range c.Dev.Servers {
		got := c.SessionIDs(t, n)
		for _, id := range sessions {
			if !slices.Contains(got, id) && time.Since(restored) < minRestoredSessionTTL {
				t.Errorf("server %d: session %s expired %s after the restore", n, id, time.Since(restored))
			}
		}
	}
	mallory.wantRefusal(t, "restored or recovered")
	oscar.wantRefusal(t, "restored or recovered")
	env := []string{"TRIVET_CONFIG=" + filepath.Join(t.TempDir(), "context.yaml")}
	if r := harness.Trivet(t, env, "login", "--token", token.GetSecret(), "--name", "guest", "--server", c.Dev.Addresses[1]); r.Code == 0 {
		t.Error("a token from before the restore still works")
	}
	user := logIn(t, c, "client", devenv.UserName())
	if r := runSnapshot("restore", file, "--force"); r.Code != 0 || strings.Contains(r.Err, "log in again") {
		t.Errorf("second restore: exit %d, want 0 and no further revocation: %s", r.Code, r.Err)
	}
	mallory.wantRefusal(t, "restored or recovered")
	wait.Until(t, "the restored intercept has lost its owner", func() bool {
		return !slices.ContainsFunc(c.Intercepts(t, 0), func(i harness.InterceptInfo) bool { return i.OwnerState == "PRESENT" })
	})
	again := harness.Command{Name: "again", Path: harness.Binary(t), Env: user, Args: []string{
		"intercept", harness.Workload, "--name", "again", "-p", fmt.Sprint(local.Port, ":", harness.PortName), "--all", "--force", "-o", "jsonl",
	}}
	i = harness.LaunchIntercept(t, "again", again)
	i.Await(t, waitTimeout, "active", 0)
	wantBackend(t, c, harness.Local)
	i.Interrupt(t)
	wantBackend(t, c, harness.App)
	awaitDowngrade(t, c, newer, saved)
	saved.awaitStoredRow(t, c, marker)
	c.WantSameState(t)
	wait.Until(t, "a scheduled snapshot has the bundle", func() bool {
		copied := runSnapshot("inspect", filepath.Join(c.Dir, "backups"), "--save", "-").Out
		if err := os.WriteFile(file, []byte(copied), 0o600); err != nil {
			t.Fatal(err)
		}
		r := runSnapshot("inspect", file)
		return r.Code == 0 && strings.Contains(r.Out, "execs 1.0.0")
	})
}

// awaitDowngrade waits until the kernel and the status agree on the restored version.
func awaitDowngrade(t *testing.T, c *harness.Cluster, from, to *testModule) {
	t.Helper()
	from.awaitUnloaded(t)
	wait.Until(t, "the restored version runs", func() bool {
		return countBPFPrograms(t, to.program) > 0 && strings.Contains(c.Trivet(t, harness.OperatorContext, "module", "status", to.name).Out, " running ")
	})
}

// checkCorruptSnapshot checks that a snapshot with a flipped bit is rejected
// without side effects.
func checkCorruptSnapshot(t *testing.T, c *harness.Cluster, file string) {
	t.Helper()
	raw, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	raw[len(raw)/2] ^= 1
	bad := file + "-damaged"
	if err := os.WriteFile(bad, raw, 0o600); err != nil {
		t.Fatal(err)
	}
	before := firstStatus(t, c)
	r := c.Trivet(t, harness.OperatorContext, "admin", "snapshot", "restore", bad, "--force", "-o", "json")
	if r.Code == 0 || !strings.Contains(r.Err+r.Out, "use another copy of the snapshot") {
		t.Errorf("restore of a corrupt snapshot: exit %d, %s%s", r.Code, r.Out, r.Err)
	}
	if after := firstStatus(t, c); after.GetRestoreEpoch() != before.GetRestoreEpoch() || after.GetRevision() < before.GetRevision() {
		t.Errorf("rejected snapshot changed the state from %v to %v", before, after)
	}
	c.WantSameState(t)
}

// firstStatus returns the Status of the first server, waiting until it is reachable.
func firstStatus(t *testing.T, c *harness.Cluster) (r *operatorv1.StatusResponse) {
	t.Helper()
	wait.For(t, waitTimeout, "Status succeeds", func() (err error) {
		r, err = c.Ops.Clients[0].Status(t.Context(), &operatorv1.StatusRequest{})
		return err
	})
	return r
}

func serverIDs(t *testing.T, c *harness.Cluster) (ids []string) {
	t.Helper()
	wait.For(t, waitTimeout, "Status succeeds", func() error {
		r, err := c.Ops.Clients[0].Status(t.Context(), &operatorv1.StatusRequest{})
		for _, p := range r.GetServers() {
			ids = append(ids, p.GetId())
		}
		return err
	})
	return ids
}
