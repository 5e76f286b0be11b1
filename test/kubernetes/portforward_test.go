//go:build e2e

package kubernetes

import (
	"strings"
	"syscall"
	"testing"
	"time"

	"trivet/internal/kube/kubeapi"
	"trivet/test/kit/harness"
	"trivet/test/kit/kubetest"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// The port for upstream peers may take the API server's address for that of a node's agent.
func TestPodProxyReachesOnlyTheMainPort(t *testing.T) {
	t.Parallel()
	ns := newNamespace(t)
	user := "proxy-" + ns.name
	ns.kubectl(t, "create", "rolebinding", "proxy", "--clusterrole=trivet-developer", "--user", user)
	awaitLoginRights(t, user, true)
	for _, name := range []string{"traffic-manager-0", "traffic-manager-0:7401", "traffic-manager-0:8081"} {
		request := impersonate(t, user).REST(kubeapi.Pods).Get().Namespace(kubetest.Namespace).Resource("pods").Name(name).SubResource("proxy")
		wantRefused(t, name, request.Do(t.Context()).Error(), "forbidden")
	}
}

// TestPortForwardFailover breaks each part of the laptop's only path in turn.
func TestPortForwardFailover(t *testing.T) {
	needs.Proof(t)
	ns := newNamespace(t)
	u, url := ns.newDeveloper(t, "alice"), ns.deploySample(t, "web", 1)
	local := u.startLocal(t, "laptop")

	// The first server hangs from before the first login.
	pid, err := cluster.ServerPID(t.Context(), "traffic-manager-0")
	must(t, err)
	must(t, syscall.Kill(pid, syscall.SIGSTOP))
	resume := func() { _ = syscall.Kill(pid, syscall.SIGCONT) }
	defer resume()
	i := u.intercept(t, "web", "web", "-p", local.port)
	must(t, checkBody(t.Context(), url, "laptop"))
	resume()

	t.Run("pod proxy blocked", func(t *testing.T) {
		onControl := func(args ...string) string {
			out, err := cluster.Run(t.Context(), kubetest.Control, args...)
			must(t, err)
			return out
		}
		if onControl("ss", "-Htn", "state", "established", "dport", "7400") == "" {
			t.Error("the API server has no connection to a server, so the command does not use the pod proxy")
		}
		finish := startDownload(t, url, "laptop")
		onControl("nft", "table ip firewall { chain output { type filter hook output priority 0; tcp dport 7400 drop; }; }")
		defer onControl("nft", "delete table ip firewall")
		finish()
		awaitBody(t, url, "laptop")
		harness.JSON[struct{}](t, u.trivet(t, "list", "-A", "-o", "json"))
	})

	t.Run("relay deleted", func(t *testing.T) {
		mark := i.Mark()
		finish := startDownload(t, url, "laptop")
		route := i.Await(t, time.Minute, "connection", mark).Route
		if !strings.HasPrefix(route, "relay traffic-manager-") {
			t.Fatalf("route = %q, want a relay", route)
		}
		pod, _, _ := strings.Cut(strings.TrimPrefix(route, "relay "), ".")
		kubectl(t, "-n", kubetest.Namespace, "delete", "pod", pod, "--now")
		finish()
		must(t, checkBody(t.Context(), url, "laptop"))
	})

	t.Run("API server paused and restarted", func(t *testing.T) {
		must(t, cluster.Signal("kube-apiserver", syscall.SIGSTOP))
		defer func() { _ = cluster.Signal("kube-apiserver", syscall.SIGCONT) }()
		u.checkFailure(t, 6, "API server is unavailable", "list", "-A", "--timeout", "1s")
		mark := i.Mark()
		must(t, cluster.Restart(t.Context(), "kube-apiserver"))
		wait.For(t, timeout, "the API server is ready", func() error {
			return cluster.Admin.REST(kubeapi.Pods).Get().AbsPath("/readyz").Do(t.Context()).Error()
		})
		i.Await(t, timeout, "connected", mark)
		awaitBody(t, url, "laptop")
	})
	if events := i.Events("renewed", 0); len(events) > 0 {
		t.Errorf("the session was replaced: %+v", events)
	}
	awaitTrivet(t)
}
