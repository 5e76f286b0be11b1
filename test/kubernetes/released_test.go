//go:build e2e

package kubernetes

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"trivet/test/kit/harness"
	"trivet/test/kit/kubetest"
	"trivet/test/kit/needs"
	"trivet/test/kit/released"
	"trivet/test/kit/wait"
)

// TestUpgradeFromRelease upgrades the last release's chart and image as the guide does, under
// intercepts, a catch, a rollout and writes.
func TestUpgradeFromRelease(t *testing.T) {
	needs.Proof(t)
	source, err := released.Source(released.Last())
	must(t, err)
	old, err := released.Build(released.Last())
	must(t, err)
	startCluster(t)
	t.Cleanup(discardInstallation)
	must(t, cluster.InstallWith(t.Context(), old, []string{
		"helm", "install", "trivet", filepath.Join(source, "deploy/helm/trivet"), "-n", kubetest.Namespace, "--create-namespace", "--wait",
	}))
	shared.installed = true // no other test runs
	shop := newNamespace(t)
	l := &lifecycle{shop: shop, alice: shop.newDeveloper(t, "alice"), admin: newAdmin(t)}
	l.url, l.local = shop.deploySample(t, "checkout", 2), l.alice.startLocal(t, "laptop")
	watched := shop.deploySample(t, "watched", 1)
	l.intercept = l.alice.intercept(t, "checkout", "svc/checkout", "-p", l.local.port+":80")
	awaitBody(t, l.url, "laptop")
	harness.Launch(t, l.alice.command(t, "trivet", "catch", "watched", "--route", "/after", "--status", "200", "--save", "caught.har"))
	checkReplacement, checkRecording := l.startReplacement(t), l.startRecording(t)
	l.admin.mustTrivet(t, "module", "deploy", "open-snoop", "--waves", "50", "--bake", "1h", "--wait=false")
	finish, stop, stopStrangers := startDownload(t, l.url, "laptop"), startLoad(t, l.url), startLoad(t, watched)

	tag, err := cluster.LoadBinary(t.Context(), harness.Binary(t))
	must(t, err)
	run(t, kubetest.Laptop, "helm", "upgrade", "trivet", cluster.Chart(), "-n", kubetest.Namespace, "--reset-then-reuse-values", "--set", "image.tag="+tag)
	var denied []string
	wait.For(t, 3*timeout, "only the new servers remain", func() error {
		denied = append(denied, fmt.Sprint("client/denied-", len(denied), "-x"))
		l.admin.mustTrivet(t, "admin", "identity", "deny", denied[len(denied)-1])
		images := kubectl(t, "-n", kubetest.Namespace, "get", "pods", "-l", "app.kubernetes.io/component!=node", "-o", "jsonpath={..spec.containers[0].image}")
		if strings.Count(images, tag) != 3 {
			return fmt.Errorf("images are %s", images)
		}
		return nil
	})
	awaitUpgrade(t, tag)
	finish()
	wait.For(t, timeout, "doctor finds one version and no fault", func() error {
		if r := l.admin.trivet(t, "doctor"); r.Code != 0 || strings.Contains(r.Out, "finish the upgrade") {
			return fmt.Errorf("exit %d: %s%s", r.Code, r.Out, r.Err)
		}
		return nil
	})
	for want, results := range map[string]map[string]int{"laptop": stop(), "app": stopStrangers()} {
		if len(results) != 1 || results[want] == 0 {
			t.Errorf("responses = %v, want only %s", results, want)
		}
	}
	wait.For(t, timeout, "the catch works", func() error {
		_, getErr := get(t.Context(), caller(), watched+"/after")
		if saved, err := os.ReadFile(filepath.Join(l.alice.home, "caught.har")); !strings.Contains(string(saved), "/after") {
			return fmt.Errorf("saved %q: %w", saved, errors.Join(getErr, err))
		}
		return nil
	})
	checkReplacement()
	checkRecording()
	identities := l.admin.mustTrivet(t, "admin", "identity", "list")
	for _, name := range denied {
		if !strings.Contains(identities, strings.TrimPrefix(name, "client/")) {
			t.Errorf("the denial of %s is lost", name)
		}
	}
	l.admin.mustTrivet(t, "module", "rollback", "open-snoop")
}
