//go:build e2e

package kubernetes

import (
	"fmt"
	"strings"
	"syscall"
	"testing"

	"trivet/test/kit/kubetest"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// dropDNS makes lookups hang. Without it, kube-proxy refuses those to a Service without endpoints.
const dropDNS = "table ip dns { chain prerouting { type filter hook prerouting priority raw; meta l4proto { tcp, udp } th dport 53 drop; }; }"

// TestWithoutClusterDNS is not parallel because it stops CoreDNS.
func TestWithoutClusterDNS(t *testing.T) {
	needs.Proof(t)
	ns := newNamespace(t)
	url, admin := ns.deploySample(t, "web", 1), newAdmin(t)
	replaceAndUse := func(t *testing.T, developer string, servers ...int) {
		for _, n := range servers {
			installation.kubectl(t, "delete", "pod", fmt.Sprint("traffic-manager-", n))
			awaitTrivet(t)
		}
		installation.kubectl(t, "delete", "pod", "-l", "app.kubernetes.io/component=node",
			"--field-selector", "spec.nodeName="+ns.pods(t, "app=web")[0].Spec.NodeName)
		awaitTrivet(t)
		admin.awaitDoctor(t, true)

		u := ns.newDeveloper(t, developer)
		wait.For(t, timeout, "top shows the workload", func() error {
			awaitBody(t, url, "app")
			if r := u.trivet(t, "top"); r.Code != 0 || !strings.Contains(r.Out, "web") {
				return fmt.Errorf("exit %d: %s%s", r.Code, r.Out, r.Err)
			}
			return nil
		})
		_, finish := u.startRun(t, true, "curl -fsS "+url+"; curl -s web || echo ' no name'")
		finish("app no name", "cannot resolve web in the cluster: the cluster's DNS does not answer")
		p, _ := u.startRun(t, true, cluster.Sample()+" -name laptop -listen :80", "-p", "80", "--all")
		awaitBody(t, url, "laptop")
		must(t, p.Signal(syscall.SIGTERM))
		awaitBody(t, url, "app")
	}

	t.Run("outage", func(t *testing.T) {
		defer scaleCoreDNS(t, 1)
		scaleCoreDNS(t, 0)
		admin.mustTrivet(t, "module", "deploy", "requests")
		defer admin.mustTrivet(t, "module", "delete", "requests")
		t.Run("refused", func(t *testing.T) { replaceAndUse(t, "alice", 0, 1, 2) })
		for _, node := range kubetest.Nodes {
			run(t, node, "nft", dropDNS)
			defer run(t, node, "nft", "delete table ip dns")
		}
		t.Run("hanging", func(t *testing.T) { replaceAndUse(t, "bob", 0) })
	})
	admin.awaitDoctor(t, false)

	// The other pods still have the old cluster IP in their variables.
	t.Run("recreated Service", func(t *testing.T) {
		run(t, kubetest.Laptop, "sh", "-ec", `kubectl -n "$0" get service traffic-manager-0 -o json |
			jq 'del(.spec.clusterIP, .spec.clusterIPs)' | kubectl replace --force -f -`, kubetest.Namespace)
		installation.kubectl(t, "delete", "pod", "traffic-manager-0")
		awaitTrivet(t)
		admin.awaitDoctor(t, false)
	})
}

func scaleCoreDNS(t *testing.T, replicas int) {
	kubectl(t, "-n", "kube-system", "scale", "deployment/coredns", fmt.Sprint("--replicas=", replicas))
	if replicas == 0 {
		kubectl(t, "-n", "kube-system", "wait", "--for=delete", "pod", "-l", "k8s-app=kube-dns", "--timeout", timeout.String())
	}
	kubectl(t, "-n", "kube-system", "rollout", "status", "deployment/coredns", "--timeout", timeout.String())
}

// awaitDoctor waits until doctor passes, with or without a warning about DNS.
func (u *user) awaitDoctor(t *testing.T, warnsOfDNS bool) {
	t.Helper()
	wait.For(t, timeout, fmt.Sprint("doctor passes, and warns of DNS: ", warnsOfDNS), func() error {
		if r := u.trivet(t, "doctor"); r.Code != 0 || strings.Contains(r.Out, "cannot look up traffic-manager-") != warnsOfDNS {
			return fmt.Errorf("exit %d: %s%s", r.Code, r.Out, r.Err)
		}
		return nil
	})
}

func TestOwnLookupsSucceed(t *testing.T) {
	t.Parallel()
	ns := newNamespace(t)
	admin := newAdmin(t)
	admin.mustTrivet(t, "module", "deploy", "dns-snoop")
	defer admin.mustTrivet(t, "module", "delete", "dns-snoop", "--force")
	// The control leaves a server's name to the search list.
	ns.apply(t, deployment("control", 1,
		`containers: [{name: app, image: $IMAGE, command: [sh, -c, "while sleep 1; do sample -get http://traffic-manager-0.trivet.svc:7400; done"]}]`))
	count := func(namespace, condition string) (n int) {
		out := admin.mustTrivet(t, "sql", fmt.Sprintf("SELECT count(*) AS n FROM dns_snoop WHERE namespace = '%s' AND %s", namespace, condition))
		_, err := fmt.Sscan(strings.Fields(out)[1], &n)
		must(t, err)
		return n
	}
	const good, failed = "rcode = 'NOERROR'", "rcode <> 'NOERROR'"
	wait.For(t, timeout, "the servers have looked each other up, and the control has failed", func() error {
		if own, control := count(kubetest.Namespace, good), count(ns.name, failed); own < 24 || control == 0 {
			return fmt.Errorf("%d answers, and %d failures of the control", own, control)
		}
		return nil
	})
	t.Logf("the control had %d good and %d failed lookups", count(ns.name, good), count(ns.name, failed))
	if n := count(kubetest.Namespace, failed); n > 0 {
		t.Errorf("%d lookups of trivet's pods failed", n)
	}
}
