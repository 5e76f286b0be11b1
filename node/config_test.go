//go:build linux

package node_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"trivet/internal/errs"
	"trivet/node"
	"trivet/node/supervisor"
)

func loadConfig(t *testing.T, doc string) (*node.Config, error) {
	t.Helper()
	path := filepath.Join(t.TempDir(), "node.yaml")
	if err := os.WriteFile(path, []byte(doc), 0o600); err != nil {
		t.Fatal(err)
	}
	return node.LoadConfig(path)
}

const minimal = "name: a\nservers: ['h:7400']\ncredentials: b\nstateDir: /s\nworkloadsFile: w.yaml\n"

func TestConfigDefaultsAndRelativePaths(t *testing.T) {
	t.Parallel()
	c, err := loadConfig(t, minimal)
	if err != nil {
		t.Fatal(err)
	}
	if c.Admin != node.DefaultAdmin || c.Steal != supervisor.StealAuto || c.Log.Level != "info" || c.Log.Format != "text" {
		t.Errorf("unexpected defaults %+v", c)
	}
	if !filepath.IsAbs(c.Credentials) || filepath.Base(c.Credentials) != "b" || c.StateDir != "/s" || !filepath.IsAbs(c.WorkloadsFile) {
		t.Errorf("unexpected paths %q, %q and %q", c.Credentials, c.StateDir, c.WorkloadsFile)
	}
}

func TestInvalidConfig(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct{ doc, want string }{
		"empty": {"", "credentials: missing; name: missing; servers: at least one address is required; " +
			"stateDir: missing; workloadsFile: required unless containerd is set"},
		"unknown key":      {minimal + "stateDirr: x", `stateDirr: unknown key; did you mean "stateDir"?`},
		"server":           {strings.Replace(minimal, "h:7400", "h", 1), `servers[0]: "h" is not HOST:PORT`},
		"server port":      {strings.Replace(minimal, "h:7400", "h:0", 1), `servers[0]: "0" is not a port`},
		"duplicate server": {strings.Replace(minimal, "'h:7400'", "'h:1', 'h:1'", 1), "servers[1]: duplicate address h:1"},
		"admin":            {minimal + "admin: here", `admin: "here" is not an address with a port`},
		"public admin":     {minimal + "admin: 0.0.0.0:7411", "admin: 0.0.0.0 is not a loopback address"},
		"steal":            {minimal + "steal: sklookup", `steal: "sklookup" must be one of auto, sk_lookup, proxy; did you mean "sk_lookup"?`},
		"other backend":    {minimal + "steal: nftables", `steal: "nftables" must be one of auto, sk_lookup, proxy`},
		"level":            {minimal + "log: {level: loud}", `log.level: "loud" must be one of error, warn, info, debug, trace`},
		"public debug":     {minimal + "debug: {listen: '0.0.0.0:7837'}", "debug.listen: 0.0.0.0 is not a loopback address"},
		"CA key only":      {minimal + "debug: {kubeconfig: {caKey: k}}", "debug.kubeconfig: caCertificate and caKey must be set together"},
		"format":           {minimal + "log: {format: xml}", `log.format: "xml" must be one of text, json`},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			_, err := loadConfig(t, tt.doc)
			e := errs.From(err)
			if e == nil || e.Reason != "INVALID_ARGUMENT" || e.Hint == "" {
				t.Fatalf("LoadConfig() = %v (%+v), want INVALID_ARGUMENT with a hint", err, e)
			}
			if !strings.Contains(e.Message, tt.want) {
				t.Errorf("message = %s\nwant substring %s", e.Message, tt.want)
			}
		})
	}
}
