//go:build e2e

package kubernetes

import (
	"errors"
	"fmt"
	"net"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"trivet/internal/kube"
	"trivet/test/kit/harness"
	"trivet/test/kit/kubetest"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// TestRecovery follows the procedures in docs/guides/upgrade.md and install.md.
func TestRecovery(t *testing.T) {
	needs.Proof(t)
	setup(t)
	t.Cleanup(discardInstallation)
	for _, step := range []struct {
		name string
		run  func(*testing.T)
	}{
		{"no API server", testRestartWithoutAPIServer},
		{"volumes in turn", func(t *testing.T) { testReplacement(t, 0, 1, 2) }},
		{"two volumes", testTwoLostVolumes},
		{"all volumes", testAllVolumesLost},
		{"stolen server", testStolenServer},
		{"reinstall", testReinstall},
		{"client CA", testClientCA},
	} {
		if !t.Run(step.name, step.run) {
			return
		}
	}
}

func testRestartWithoutAPIServer(t *testing.T) {
	pod := installation.pods(t, serverSelector)[0]
	url := "http://" + net.JoinHostPort(pod.Status.PodIP, "7401")
	startTime := func() string {
		body, _ := get(t.Context(), caller(), url+"/metrics")
		return regexp.MustCompile(`\nprocess_start_time_seconds .*`).FindString(body)
	}
	before := startTime()
	must(t, cluster.Signal("kube-apiserver", syscall.SIGSTOP))
	defer func() { must(t, cluster.Signal("kube-apiserver", syscall.SIGCONT)) }()
	run(t, pod.Spec.NodeName, "ctr", "-n", "k8s.io", "tasks", "kill", "-s", "SIGKILL", path.Base(pod.Status.ContainerStatuses[0].ContainerID))
	wait.For(t, timeout, "the server restarts and is ready", func() error {
		if now := startTime(); now == "" || now == before {
			return errors.New("not restarted")
		}
		_, err := get(t.Context(), caller(), url+"/readyz")
		return err
	})
}

// awaitUnready waits until a server's readiness probe fails with message.
func awaitUnready(t *testing.T, server, message string) {
	t.Helper()
	wait.For(t, timeout, server+" reports "+message, func() error {
		pods := installation.pods(t, "statefulset.kubernetes.io/pod-name="+server)
		if len(pods) == 0 || pods[0].Status.PodIP == "" {
			return errors.New("not running")
		}
		body, err := get(t.Context(), caller(), "http://"+net.JoinHostPort(pods[0].Status.PodIP, "7401")+"/readyz")
		if err == nil || !strings.Contains(body, message) {
			return errors.Join(fmt.Errorf("response is %q", body), err)
		}
		return nil
	})
}

func testTwoLostVolumes(t *testing.T) {
	must(t, cluster.AddVolumes(t.Context()))
	admin, developer := newAdmin(t), newNamespace(t).newDeveloper(t, "alice")
	epoch := awaitHealthy(t, admin)
	developer.mustTrivet(t, "doctor")
	keepTrying(t, newDenied(t, admin))
	loseVolumes(t, 1, 2)
	awaitUnready(t, "traffic-manager-1", "no quorum")
	awaitUnready(t, "traffic-manager-2", "no quorum")
	for _, u := range []*user{admin, developer} {
		if r := u.trivet(t, "doctor"); r.Code == 0 || !strings.Contains(r.Out, "lost") {
			t.Errorf("doctor as %s: exit %d, want a failure that names the loss:\n%s%s", u.name, r.Code, r.Out, r.Err)
		}
	}
	// The survivor may not have dialed the second new pod yet.
	wait.For(t, timeout, "status reports two lost servers", func() error {
		if r := admin.trivet(t, "status"); strings.Contains(r.Out, "follower") || strings.Count(r.Err, "lost its data") != 2 {
			return fmt.Errorf("%s%s", r.Out, r.Err)
		}
		return nil
	})

	guide, err := os.ReadFile("../../docs/guides/upgrade.md")
	must(t, err)
	run(t, kubetest.Laptop, "sh", "-ec", regexp.MustCompile("survivor=[^`]*").FindString(string(guide)))
	if got := awaitHealthy(t, admin); got <= epoch {
		t.Errorf("epoch = %d, want the recovery to raise it above %d", got, epoch)
	}
	developer.mustTrivet(t, "list") // with a new login
}

// newDenied returns a developer who has logged in, and has then been denied.
func newDenied(t *testing.T, admin *user) *user {
	t.Helper()
	mallory := newNamespace(t).newDeveloper(t, "mallory")
	mallory.mustTrivet(t, "list")
	admin.mustTrivet(t, "admin", "identity", "deny", "k8s:"+mallory.name)
	wait.Until(t, "Kubernetes has a copy of the denial", func() bool {
		return strings.Contains(installation.kubectl(t, "get", "configmap", "trivet-denials", "-o", "yaml"), mallory.name)
	})
	return mallory
}

// keepTrying has a denied user try to get in until the test ends.
func keepTrying(t *testing.T, denied *user) {
	t.Helper()
	p := harness.Launch(t, denied.command(t, "sh", "-c", "until trivet list --timeout 3s; do sleep 0.5; done; echo got in >&2"))
	t.Cleanup(func() {
		if strings.Contains(p.Stderr(), "got in") {
			t.Errorf("a denied user got in:\n%s", p.Stderr())
		}
	})
}

// wantOnlyOperators checks that new servers refuse a developer until the restore.
func wantOnlyOperators(t *testing.T, admin, developer *user) {
	t.Helper()
	wait.Until(t, "doctor asks for the restore", func() bool {
		r := admin.trivet(t, "doctor")
		return r.Code != 0 && strings.Contains(r.Out, "snapshot restore")
	})
	if r := developer.trivet(t, "list", "--timeout", "5s"); r.Code == 0 || !strings.Contains(r.Err, "only operators") {
		t.Errorf("list before the restore: exit %d, want a refusal: %s", r.Code, r.Err)
	}
}

func testAllVolumesLost(t *testing.T) {
	admin, developer := newAdmin(t), newNamespace(t).newDeveloper(t, "alice")
	developer.mustTrivet(t, "list")
	admin.mustTrivet(t, "admin", "snapshot", "save", "backup.snap")
	mallory := newDenied(t, admin)
	keepTrying(t, mallory)
	loseVolumes(t, 0, 1, 2)
	for n := range 3 {
		awaitUnready(t, fmt.Sprint("traffic-manager-", n), "lost their volumes")
	}
	installation.kubectl(t, "delete", "configmap", kube.ClusterConfigMap)
	installation.kubectl(t, "rollout", "status", "statefulset", "traffic-manager")
	wantOnlyOperators(t, admin, developer)
	admin.mustTrivet(t, "admin", "snapshot", "restore", "backup.snap", "--force")
	awaitHealthy(t, admin)
	developer.mustTrivet(t, "list")
	if out := admin.mustTrivet(t, "admin", "identity", "list"); !strings.Contains(out, mallory.name) {
		t.Errorf("the denial from after the snapshot was lost:\n%s", out)
	}
	checkIntercept(t)
}

func testStolenServer(t *testing.T) {
	must(t, cluster.AddVolumes(t.Context()))
	admin, developer := newAdmin(t), newNamespace(t).newDeveloper(t, "alice")
	mallory := newDenied(t, admin)
	keepTrying(t, mallory)
	stolen, err := cluster.IssuingCA(t.Context())
	must(t, err)
	guide, err := os.ReadFile("../../docs/guides/install.md")
	must(t, err)
	for line := range strings.Lines(regexp.MustCompile("trivet admin snapshot save stolen[^`]*").FindString(string(guide))) {
		if strings.Contains(line, "snapshot restore") {
			wantOnlyOperators(t, admin, developer)
		}
		if args := strings.Fields(line); args[0] == "trivet" {
			admin.mustTrivet(t, args[1:]...)
		} else {
			run(t, kubetest.Laptop, args...)
		}
	}
	awaitHealthy(t, admin)
	if out := admin.mustTrivet(t, "admin", "identity", "list"); !strings.Contains(out, mallory.name) {
		t.Errorf("the denial was lost:\n%s", out)
	}
	current, err := cluster.IssuingCA(t.Context())
	must(t, err)
	if current.Root().Equal(stolen.Root()) {
		t.Error("the stolen root is still in use")
	}
	checkIntercept(t)
}

func checkIntercept(t *testing.T) {
	ns := newNamespace(t)
	url, alice := ns.deploySample(t, "web", 2), ns.newDeveloper(t, "alice")
	alice.intercept(t, "web", "web", "-p", alice.startLocal(t, "laptop").port)
	awaitBody(t, url, "laptop")
}

// testReinstall keeps the nodes' state directories throughout.
func testReinstall(t *testing.T) {
	must(t, cluster.AddVolumes(t.Context()))
	admin := newAdmin(t)
	values := filepath.Join(admin.home, "values.yaml")
	must(t, os.WriteFile(values, []byte(helmRelease(t, "get values", "-o", "yaml")), 0o600))
	epoch := awaitHealthy(t, admin)
	for _, deleted := range []string{"pods", "pods,secrets", "pods,pvc", "pods,pvc,secrets"} {
		helmRelease(t, "uninstall")
		installation.kubectl(t, "delete", deleted, "--all")
		args := []string{cluster.Chart(), "--values", values}
		if deleted == "pods,pvc,secrets" { // only a new CA takes a new name
			args = append(args, "--set", "clusterName=other")
		}
		helmRelease(t, "install", args...)
		previous := epoch
		if epoch = awaitHealthy(t, admin); (epoch != previous) != strings.Contains(deleted, "pvc") {
			t.Errorf("after deleting %s, the epoch went from %d to %d", deleted, previous, epoch)
		}
		installation.kubectl(t, "get", "secret", "trivet-ca")
	}
	checkIntercept(t)
}

func testClientCA(t *testing.T) {
	ca := filepath.Join(cluster.Dir, "pki", "ca")
	installation.kubectl(t, "create", "secret", "tls", "client-ca", "--cert", ca+".crt", "--key", ca+".key")
	helmRelease(t, "upgrade", cluster.Chart(), "--reuse-values",
		"--set", "debug.kubeconfig.caSecret=client-ca,debug.kubeconfig.server="+cluster.Admin.Config().Host)
	awaitTrivet(t)
	admin := newAdmin(t)
	admin.mustTrivet(t, "debug", "kubeconfig", "--node", kubetest.Node1, "--user", "carol", "--file", "issued")
	if out := kubectl(t, "--kubeconfig", filepath.Join(admin.home, "issued"), "auth", "whoami"); !strings.Contains(out, "carol") {
		t.Errorf("kubectl auth whoami = %q, want carol", out)
	}
}

// helmRelease runs a helm command, such as "get values", on the installation.
func helmRelease(t *testing.T, command string, args ...string) string {
	t.Helper()
	argv := append(strings.Fields("helm "+command), kubetest.Namespace, "-n", kubetest.Namespace)
	return run(t, kubetest.Laptop, append(argv, args...)...)
}
