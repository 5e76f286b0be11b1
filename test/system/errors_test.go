//go:build e2e

package system

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"trivet/dev/devenv"
	"trivet/internal/auth/pki"
	"trivet/internal/auth/provision"
	"trivet/internal/config"
	"trivet/internal/output/render"
	"trivet/test/kit/harness"
)

// TestBadInput checks the exit code, error and hint for invalid commands and
// credentials.
func TestBadInput(t *testing.T) {
	t.Parallel()
	harness.Require(t, harness.NGINX)
	c := harness.Start(t)
	local := harness.StartLocal(t)
	port := strconv.Itoa(local.Port)
	create := func(args ...string) []string {
		if !slices.Contains(args, "--port") {
			args = append(args, "--port", port)
		}
		return append([]string{"intercept", harness.Workload, "--name", "mine", "--all"}, args...)
	}
	addForeignContext(t, c)
	addExpiredContext(t, c)
	c.AddContext(t, "node", c.CredentialsDir(provision.NodesDir, harness.NodeName))

	main := c.Intercept(t, harness.InterceptOptions{Name: "main", LocalPort: local.Port})
	before := c.SessionIDs(t, 0)
	for _, tc := range []struct {
		name, context string
		args          []string
		code          int
		cause, hint   string
	}{
		{
			"certificate of another CA", "foreign", create(), render.ExitDenied,
			"does not chain to this cluster's root", "use credentials issued by this cluster's CA",
		},
		{"expired certificate", "expired", create(), render.ExitDenied, "expired at", "trivet login"},
		{
			"operator RPC with client role", harness.ClientContext,
			[]string{"admin", "policy", "list"},
			render.ExitDenied, "role client may not call", "token create --role viewer",
		},
		{
			"change that begins with a read", harness.ClientContext,
			[]string{"module", "deploy", "open-snoop"},
			render.ExitDenied, "role client may not call", "token create --role operator",
		},
		{
			"client RPC with node role", "node", create(), render.ExitDenied,
			"role node may not call", "roles [client operator]",
		},
		{"unknown flag", "", create("--detahc"), render.ExitUsage, "unknown flag --detahc", "did you mean --detach"},
		{"unknown command", "", []string{"intercpet", "list"}, render.ExitUsage, "unknown command", `did you mean "trivet intercept"`},
		{
			"unknown workload", "",
			[]string{"intercept", "wbe", "-p", port},
			render.ExitNotFound,
			"workload default/wbe not found", "check the name and the namespace",
		},
		{
			"port already intercepted", harness.OtherClientContext, create(), render.ExitConflict,
			fmt.Sprintf("conflicts with intercept %q of client", main.ID), "ask",
		},
		{
			"unknown port", "", create("--port", port+":htpt"), render.ExitUsage,
			`has no port "htpt": pass one of dns/UDP, http/TCP, admin/TCP`, "that the workload declares",
		},
		{"ambiguous port", "", create(), render.ExitUsage, "has several ports", "that the workload declares"},
		{"port out of range", "", create("--port", "99999"), render.ExitUsage, `"99999" is not a port`, "LOCAL or LOCAL:REMOTE"},
		{"unknown context", "nowhere", create(), render.ExitNotFound, `"nowhere"`, harness.ClientContext},
	} {
		t.Run(tc.name, func(t *testing.T) {
			if tc.name == "port already intercepted" {
				tc.args = create("--port", port+":"+harness.PortName)
			}
			c.Trivet(t, tc.context, tc.args...).WantFailure(t, tc.code, tc.cause, tc.hint)
		})
	}
	// The failed commands must not have changed any state.
	wantBackend(t, c, harness.Local)
	wantIntercept(t, c, main)
	wantSessions(t, c, before)
	c.WantSameState(t)
}

// readTree returns the contents of all files under dir by relative path.
func readTree(t *testing.T, dir string) map[string]string {
	t.Helper()
	out := make(map[string]string)
	err := filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return err
		}
		raw, err := os.ReadFile(path)
		out[strings.TrimPrefix(path, dir)] = string(raw)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return out
}

// addForeignContext adds a context with credentials from another cluster of the
// same name.
func addForeignContext(t *testing.T, c *harness.Cluster) {
	t.Helper()
	dir := filepath.Join(c.Dir, "foreign")
	if _, err := provision.Init(provision.Options{
		Dir: dir, Cluster: devenv.ClusterName, Clients: []string{"mallory"}, TTL: time.Hour,
	}, time.Now()); err != nil {
		t.Fatal(err)
	}
	c.AddContext(t, "foreign", filepath.Join(dir, provision.ClientsDir, "mallory"))
}

// addExpiredContext adds a context whose certificate is too old to renew. It needs
// a separate, backdated CA.
func addExpiredContext(t *testing.T, c *harness.Cluster) {
	t.Helper()
	dir := filepath.Join(c.Dir, "expired")
	if _, err := provision.Init(provision.Options{
		Dir: dir, Cluster: devenv.ClusterName, Clients: []string{"sleeper"}, TTL: time.Minute,
	}, time.Now().Add(-time.Hour-pki.RefreshWindow)); err != nil {
		t.Fatal(err)
	}
	c.AddContext(t, "expired", filepath.Join(dir, provision.ClientsDir, "sleeper"))
}

// TestDaemonsRejectBadConfig checks that servers and nodes exit with a useful error
// if they are misconfigured.
func TestDaemonsRejectBadConfig(t *testing.T) {
	t.Parallel()
	harness.Require(t)
	c := harness.StartServers(t)
	victim := c.Dev.Servers[2]
	if err := victim.Kill(); err != nil {
		t.Fatal(err)
	}
	server := func(t *testing.T, change func(f map[string]any)) harness.Result {
		t.Helper()
		f := loadConfig(t, filepath.Join(c.Dir, victim.Name+".yaml"))
		change(f)
		path := filepath.Join(harness.Dir(t), "server.yaml")
		saveConfig(t, path, f)
		return harness.Trivet(t, nil, "server", "--config", path)
	}
	t.Run("main port in use", func(t *testing.T) {
		server(t, func(f map[string]any) { f["listen"] = c.Dev.Addresses[0] }).
			WantFailure(t, render.ExitConflict, "open the main port: listen tcp "+c.Dev.Addresses[0], "change listen or admin in")
	})
	t.Run("admin port in use", func(t *testing.T) {
		server(t, func(f map[string]any) { f["admin"] = c.Dev.Addresses[0] }).
			WantFailure(t, render.ExitConflict, "address already in use", "change listen or admin in")
	})
	t.Run("unknown server key", func(t *testing.T) {
		server(t, func(f map[string]any) { f["advertize"] = f["advertise"] }).
			WantFailure(t, render.ExitUsage, `advertize: unknown key; did you mean "advertise"?`, "keys allowed")
	})
	t.Run("certificate of another server", func(t *testing.T) {
		server(t, func(f map[string]any) {
			f["credentials"] = c.CredentialsDir(provision.ServersDir, c.Dev.Servers[0].Name)
		}).
			WantFailure(t, render.ExitUsage, "certificate is for server", "correct these keys")
	})
	t.Run("server with client certificate", func(t *testing.T) {
		server(t, func(f map[string]any) {
			f["credentials"] = c.CredentialsDir(provision.ClientsDir, harness.OtherClientContext)
		}).
			WantFailure(t, render.ExitUsage, "not for a server", "correct these keys")
	})
	t.Run("unknown node key", func(t *testing.T) {
		f := c.NodeConfig(t, 0)
		f["workloadFile"] = f["workloadsFile"]
		path := filepath.Join(harness.Dir(t), "node.yaml")
		saveConfig(t, path, f)
		harness.Trivet(t, nil, "node", "--config", path).
			WantFailure(t, render.ExitUsage, `workloadFile: unknown key; did you mean "workloadsFile"?`, "keys allowed")
	})
	t.Run("node with client certificate", func(t *testing.T) {
		f := c.NodeConfig(t, 0)
		f["credentials"] = c.CredentialsDir(provision.ClientsDir, harness.OtherClientContext)
		path := filepath.Join(harness.Dir(t), "node.yaml")
		saveConfig(t, path, f)
		harness.Trivet(t, nil, "node", "--config", path).
			WantFailure(t, render.ExitConflict, "not node", "credentials to this node's credentials directory")
	})
	t.Run("wiped Raft state", func(t *testing.T) {
		// Work on a copy so that the real server can restart.
		dir := filepath.Join(harness.Dir(t), "data")
		if err := os.CopyFS(dir, os.DirFS(filepath.Join(c.Dir, victim.Name))); err != nil {
			t.Fatal(err)
		}
		if err := os.RemoveAll(filepath.Join(dir, "raft")); err != nil {
			t.Fatal(err)
		}
		before := readTree(t, dir)
		server(t, func(f map[string]any) { f["dataDir"] = dir }).
			WantFailure(t, render.ExitConflict, "its Raft state is missing", "replace the server under a new ID")
		if diff := cmp.Diff(before, readTree(t, dir)); diff != "" {
			t.Errorf("failed start changed the data directory (-before +after):\n%s", diff)
		}
	})
	// The failed starts must not have damaged the server.
	c.Restart(t, 2)
	c.WantSameState(t)
	for _, p := range c.Dev.Servers {
		raw, err := os.ReadFile(p.LogFile)
		if err != nil {
			t.Fatal(err)
		}
		if strings.Contains(string(raw), "panic") {
			t.Errorf("%s logged a panic", p.Name)
		}
	}
}

func loadConfig(t *testing.T, path string) map[string]any {
	t.Helper()
	f, err := config.Load[map[string]any](path)
	if err != nil {
		t.Fatal(err)
	}
	return *f
}

func saveConfig(t *testing.T, path string, v any) {
	t.Helper()
	if err := config.Save(path, v, 0o600); err != nil {
		t.Fatal(err)
	}
}
