//go:build e2e

package system

import (
	"fmt"
	"os"
	"strconv"
	"strings"
	"testing"

	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

func TestEnvironmentAndVolumesOfAProcess(t *testing.T) {
	t.Parallel()
	c, volume := harness.Start(t), t.TempDir()
	if err := os.WriteFile(volume+"/config", []byte("content"), 0o600); err != nil {
		t.Fatal(err)
	}
	c.AddNode(t, "node-2", fmt.Appendf(nil, `workloads: [{namespace: %s, name: files, pods: [{name: files-0, ip: 127.0.0.1, containers: [
  {name: proxy, ports: [{port: 80, listen: "127.0.0.1:%d", app: "127.0.0.1:9"}]},
  {name: app, pid: %d, env: {X_COLOR: blue, X_SECRET: secret}, volumes: [%q]}]}]}]`, harness.Namespace, harness.FreePort(t), os.Getpid(), volume))
	c.MustRun(t, "admin", "policy", "set", "dev", "--allow", "steal,env,files", "--withhold-env", "X_SEC*")
	wait.Until(t, "the workload is listed", func() bool { return strings.Contains(c.MustRun(t, "list", "-A").Out, "files") })
	r := c.MustRun(t, "intercept", "files", "--all", "-p", strconv.Itoa(harness.FreePort(t)), "--container", "app", "--mount", t.TempDir(),
		"--", "sh", "-c", `echo $X_COLOR $X_SECRET; cat "$TRIVET_ROOT$0/config"`, volume)
	if want := "blue\ncontent"; r.Out != want {
		t.Errorf("output = %q, want %q\n%s", r.Out, want, r.Err)
	}
}
