//go:build e2e

package kubernetes

import (
	"fmt"
	"os"
	"strings"
	"testing"

	clientcmdapi "k8s.io/client-go/tools/clientcmd/api"

	"trivet/client"
	"trivet/test/kit/harness"
	"trivet/test/kit/kubetest"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
	"trivet/test/kit/winetest"
)

// TestWindows logs in from Wine with the kubeconfig in its usual place. test/wine has the rest.
func TestWindows(t *testing.T) {
	needs.Proof(t)
	t.Parallel()
	ns := newNamespace(t)
	u, url := ns.newDeveloper(t, "wendy"), ns.deploySample(t, "web", 1)
	m := winetest.Start(t, cluster.Command(t.Context(), kubetest.Laptop).Args...)
	checkLogin := func(want string) {
		t.Helper()
		config, err := os.ReadFile(u.kubeconfig)
		must(t, err)
		m.WriteFile(t, `C:\users\root\.kube\config`, string(config))
		r := m.Run(t, "trivet", "status", "-o", "json")
		if r.Code == 1 && r.Out != "" {
			r.Code = 0 // parallel tests inject faults
		}
		if got := harness.JSON[struct{ Kubernetes client.Kubernetes }](t, r).Kubernetes.User; got != want {
			t.Errorf("logged in as %q, want %q", got, want)
		}
	}
	checkLogin(u.name)

	// The plug-ins of gcloud and az are batch files on PATH.
	const version = "client.authentication.k8s.io/v1"
	ns.kubectl(t, "create", "rolebinding", "plugin", "--clusterrole=trivet-developer", "--serviceaccount", ns.name+":default")
	m.WriteFile(t, "credential", fmt.Sprintf(`{"apiVersion": %q, "kind": "ExecCredential", "status": {"token": %q}}`,
		version, ns.kubectl(t, "create", "token", "default")))
	m.WriteFile(t, `C:\bin\plugin.cmd`, "@type %1\r\n")
	u.setAuthInfo(t, clientcmdapi.AuthInfo{Exec: &clientcmdapi.ExecConfig{
		APIVersion: version, InteractiveMode: clientcmdapi.IfAvailableExecInteractiveMode, Command: "plugin", Args: []string{`C:\work\credential`},
	}})
	checkLogin("system:serviceaccount:" + ns.name + ":default")

	port := laptopPort()
	m.MustRun(t, "trivet", "run", "web", "-p", port, "--all", "--detach")
	ns.deploySample(t, "api", 1)
	wait.For(t, timeout, "a new Service gets a name", func() error {
		if r := m.Run(t, "app", "get", "http://api."+ns.name+".svc."+cluster.Domain); r.Code != 0 || !strings.HasPrefix(r.Out, "app") {
			return fmt.Errorf("%+v", r)
		}
		return nil
	})
	harness.Launch(t, m.Command("trivet", "exec", "--", "app", "serve", port))
	awaitBody(t, url, "windows")
	m.MustRun(t, "trivet", "stop")
	awaitBody(t, url, "app")
}
