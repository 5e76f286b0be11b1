//go:build e2e

package kubernetes

import (
	"context"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	authenticationv1 "k8s.io/api/authentication/v1"

	"trivet/internal/auth/enroll"
	"trivet/internal/errs"
	"trivet/internal/kube"
	"trivet/internal/kube/kubeapi"
	"trivet/internal/rpc/dialer"
	"trivet/test/kit/harness"
	"trivet/test/kit/kubetest"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// installation is the namespace of trivet's own pods.
var installation = namespace{kubetest.Namespace}

const (
	serverSelector = "app.kubernetes.io/component=server"
	nodeSelector   = "app.kubernetes.io/component=node"
)

func TestChartValues(t *testing.T) {
	t.Parallel()
	setup(t)
	for _, tt := range []struct{ set, want, unwanted, wantErr string }{
		{set: "", want: `image: "trivet:dev"`},
		{set: "image.tag=20261225", want: `image: "trivet:20261225"`},
		{set: "", want: "traffic-manager-2.tools.svc:7400"}, // fewer dots than a pod's ndots
		{set: "", unwanted: "system:authenticated"},
		{set: "login.groups={sso}", want: `kind: Group, name: "sso"`},
		{set: "", unwanted: ".yaml: "}, // an upgrade would change a file in a ConfigMap under the old pods
		{set: "podEgress={10.20.0.0/24,10.30.0.5/32}", want: `podEgress: "10.20.0.0/24,10.30.0.5/32"`},
		{set: "", want: "PodDisruptionBudget", unwanted: "trivet-node-packed"}, // as under Argo CD
		{set: "", unwanted: "- BPF"},
		{set: "", want: "- SYS_RESOURCE"},
		{set: "node.sysResource=false", unwanted: "- SYS_RESOURCE"},
		{set: "node.sysResource=null", want: "- SYS_RESOURCE"},
		{set: "node.sysResource=no", wantErr: "sysResource"},
		{set: "node.packedNodes={a}", want: "name: trivet-node-packed"},
		{set: "node.packedNodes=a", wantErr: "packedNodes"},
		{set: "image.digest=sha256:" + strings.Repeat("0", 64), want: `image: "trivet:dev@sha256:000`},
		{set: "image.digest=latest", wantErr: "digest"},
		{set: "imagePullSecrets[0].name=key", want: `imagePullSecrets: [{"name":"key"}]`},
		{set: "nameOverride=debug", want: `priorityClassName: "debug-node"`},
		{set: "fullnameOverride=debug,metrics.dashboard.enabled=true", want: "name: debug-dashboard"},
		{set: "commonLabels.team=sre", want: "\n    team: sre", unwanted: `{"app.kubernetes.io/name":"trivet"}`},
		{set: "podLabels.team=sre", want: "\n        team: sre"},
		{set: "podAnnotations.team=sre", want: "\n        team: sre"},
		{set: "node.nodeSelector.pool=a,server.tolerations[0].key=b", want: `"pool":"a"`, unwanted: "tolerations: []"},
		{set: "node.priorityClassName=high", want: `priorityClassName: "high"`, unwanted: "kind: PriorityClass"},
		{set: "node.resources.requests.cpu=1", want: `"cpu":1`},
		{
			set:  "node.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms[0].matchExpressions[0].key=a",
			want: `"matchExpressions":[{"key":"a"},{"key":"kubernetes.io/os"`,
		},
		{set: "server.affinity.podAffinity.a=b", want: `"podAffinity":{"a":"b"},"podAntiAffinity":{"preferred`},
		{set: "server.topologySpreadConstraints[0].maxSkew=1", want: `topologySpreadConstraints: [{"maxSkew":1}]`},
		{set: "server.extraEnv[0].name=A", want: "status.podIP}}\n            - name: A\n"},
		{set: "node.extraEnv[0].name=A", want: "\n            - name: A\n          ports:"},
		{set: "server.extraVolumes[0].name=a,server.extraVolumeMounts[0].name=a", want: "  - name: a\n      volumes:\n        - name: a\n"},
		{set: "node.extraVolumes[0].name=a,node.extraVolumeMounts[0].name=a", want: "  - name: a\n      volumes:\n        - name: a\n"},
		{set: "server.serviceAccount.annotations.a=b", want: `annotations: {"a":"b"}`},
		{set: "node.serviceAccount.annotations.a=b", want: `annotations: {"a":"b","helm.sh/resource-policy":"keep"}`},
		{set: "node.extraEnvs[0].name=A", wantErr: "extraEnvs"},
		{set: "node.affinity.nodeAfinity.a=b", wantErr: "nodeAfinity"},
		{set: "server.replicas=1", unwanted: "traffic-manager-1"},
		{set: "server.replicas=1", unwanted: "PodDisruptionBudget"},
		{set: "server.disruptionBudget=false", unwanted: "PodDisruptionBudget"},
		{set: "server.storage.enabled=false", unwanted: "volumeClaimTemplates"},
		{set: "networkPolicy.enabled=true", unwanted: "port: 8081"},
		{set: "networkPolicy.enabled=true,tricorder.enabled=true", want: "ports: [{port: 8081}]"},
		{set: "networkPolicy.enabled=true,networkPolicy.clients[0].ipBlock.cidr=10.8.0.0/16", want: "ports: [{port: 7410}]"},
		{set: "node.containerdSocket=/run/k3s/containerd/containerd.sock", want: `address: "/run/k3s/containerd/containerd.sock"`},
		{set: "metrics.podMonitor.enabled=true", want: "kind: PodMonitor"},
		{set: "metrics.prometheusRule.enabled=true,metrics.prometheusRule.runbookURL=https://wiki/r", want: "https://wiki/r#the-quorum-is-lost"},
		{set: "metrics.prometheusRule.enabled=true,metrics.prometheusRule.disabled={TrivetNodeDown,Typo}", wantErr: "unknown alerts [Typo]"},
		{set: "metrics.dashboard.enabled=true", want: `"legendFormat": "{{instance}}"`},
		{set: "server.antiAffinity=required", want: `"requiredDuringSchedulingIgnoredDuringExecution":[{"labelSelector"`},
		{set: "modules.trustedKeys.release=key", want: "/etc/trivet/release.pub"},
		{set: "telepresence.namespaces={shop}", want: `listen: "127.0.0.1:8081"`},
		{set: "telepresence.namespaces={shop,tools}", wantErr: "trivet's own namespace"},
		{set: "telepresence.namespaces={*}", wantErr: "namespaces"},
		{set: "telepresence.namespaces={shop},telepresence.sidecarAgents=true", want: `listen: ":8081"`},
		{set: "telepresence.namespaces={shop},tricorder.enabled=true", want: "modules: true\n            clients: true\n            agents: false"},
		{set: "tricorder.enabled=true,telepresence.sidecarAgents=true", want: "listen: \":8081\"\n            modules: true\n          modules:"},
		{set: "tricorder.enabled=true", want: "port: 50051, targetPort: 8081"},
		{set: "tricorder.enabled=true,tricorder.postgres.secret=db,tricorder.postgres.key=uri", want: "urlFile: /etc/trivet-postgres/uri"},
		{set: "tricorder.enabled=true,tricorder.namespaces={*}", want: `namespaces: ["*"]`},
		{set: "tricorder.postgres.secret=db", wantErr: "requires tricorder.enabled"},
		{set: "metropolis.enabled=true", want: "listen: 127.0.0.1:7837"},
		{set: "networkPolicy.clients[0].ipBlock.cidr=10.8.0.0/16", wantErr: "requires networkPolicy.enabled"},
		{set: "metropolis.enabled=true,debug.enabled=false", wantErr: "requires debug.enabled"},
		{set: "modules.postgres.secret=db,modules.postgres.key=uri", want: "urlFile: /etc/trivet-postgres/uri"},
		{set: "modules.postgres.caSecret=ca", wantErr: "requires modules.postgres.secret"},
		{set: "modules.prometheus.enabled=true,metrics.podMonitor.enabled=true", want: "honorLabels: true"},
		{set: "requests.enabled=true", unwanted: "requests: {tls: true}"},
		{set: "requests.enabled=true,requests.tls=true", want: "requests: {tls: true}"},
		{set: "requests.tls=true", wantErr: "requires requests.enabled"},
		{set: "modules.enabled=false", want: "- SYS_RESOURCE"},
		{set: "modules.retention.age=7d", wantErr: "retention"},
		{set: "server.replicas=2", wantErr: "replicas"},
		{set: "server.raftMultiplier=11", wantErr: "raftMultiplier"},
		{set: "debug.kubeconfig.caSecret=ca", wantErr: "requires debug.kubeconfig.server"},
		{set: "debug.kubeconfig.allow={system:masters}", wantErr: "requires debug.kubeconfig.caSecret"},
		{set: "debug.kubeconfig.allow={system:masters},debug.kubeconfig.caSecret=ca,debug.kubeconfig.server=https://k", want: `allow: ["system:masters"]`},
	} {
		out, err := cluster.Command(t.Context(), kubetest.Laptop, "helm", "template", cluster.Chart(), "-n", "tools", "--set", tt.set).CombinedOutput()
		if (err != nil) != (tt.wantErr != "") || !strings.Contains(string(out), tt.want+tt.wantErr) {
			t.Errorf("helm template --set %s: %v, want %q in:\n%.500s", tt.set, err, tt.want+tt.wantErr, out)
		}
		if tt.unwanted != "" && strings.Contains(string(out), tt.unwanted) {
			t.Errorf("helm template --set %s: the output has %q", tt.set, tt.unwanted)
		}
	}
}

func TestFixedValuesAreRefused(t *testing.T) {
	t.Parallel()
	setup(t)
	checkValues(t, "upgrade", map[string]string{
		"log.level=debug":         "",
		"clusterName=kubernetes1": "clusterName must stay ",
		"node.stateDir=/data":     "node.stateDir must stay /var/lib/trivet",
		"server.replicas=1":       "server.replicas must stay 3",
		"server.storage.size=3Gi": "server.storage cannot change",
	})
}

// checkValues tries a helm command with each value, without applying it. refusals has the expected errors.
func checkValues(t *testing.T, command string, refusals map[string]string) {
	t.Helper()
	for set, want := range refusals {
		args := []string{"helm", command, kubetest.Namespace, cluster.Chart(), "-n", kubetest.Namespace, "--dry-run=server", "--set", set}
		if command == "upgrade" {
			args = append(args, "--reuse-values")
		}
		out, err := cluster.Command(t.Context(), kubetest.Laptop, args...).CombinedOutput()
		if (err != nil) != (want != "") || !strings.Contains(string(out), want) {
			t.Errorf("helm %s --set %s: %v, want %q in:\n%.500s", command, set, err, want, out)
		}
	}
}

// TestSmallInstallation also covers upgrades that fail, because it has an installation of its own.
func TestSmallInstallation(t *testing.T) {
	needs.Proof(t)
	setup(t)
	t.Cleanup(discardInstallation)
	// That socket is right on node-2, and leads to an idle daemon on node-1.
	must(t, cluster.Install(t.Context(), harness.Binary(t), "--set",
		"server.replicas=1,server.storage.enabled=false,networkPolicy.enabled=true,node.containerdSocket=/var/run/containerd/containerd.sock"))
	admin := newAdmin(t)
	awaitDoctor := func(what string, ok func(harness.Result) bool) {
		t.Helper()
		wait.For(t, timeout, what, func() error {
			if r := admin.trivet(t, "doctor"); !ok(r) {
				return fmt.Errorf("exit %d: %s%s", r.Code, r.Out, r.Err)
			}
			return nil
		})
	}
	awaitDoctor("doctor finds the wrong containerd", func(r harness.Result) bool {
		return r.Code != 0 && strings.Count(r.Out, "wrong containerd") == 1 && strings.Contains(r.Out, "node.containerdSocket")
	})
	archive := filepath.Join(admin.home, "image.tar")
	run(t, kubetest.Node2, "ctr", "-n", "k8s.io", "images", "export", archive, "localhost/pause:1")
	if r := admin.trivet(t, "debug", "load-image", "--node", kubetest.Node1, archive); r.Code == 0 || !strings.Contains(r.Err, "node.containerdSocket") {
		t.Errorf("load-image into the wrong containerd: exit %d, %s%s", r.Code, r.Out, r.Err)
	}

	out, err := cluster.Command(t.Context(), kubetest.Laptop,
		"helm", "upgrade", kubetest.Namespace, cluster.Chart(), "-n", kubetest.Namespace, "--reuse-values", "--set", "server.replicas=3").CombinedOutput()
	if err == nil || !strings.Contains(string(out), "server.replicas must stay 1") {
		t.Errorf("changing the number of servers: %v, %s", err, out)
	}

	// podEgress applies without a restart, and doctor names a value that cannot.
	readServer := func() string {
		return run(t, kubetest.Laptop, "kubectl", "-n", kubetest.Namespace, "get", "statefulset", "traffic-manager", "-o", "jsonpath={.metadata.generation}")
	}
	before := readServer()
	helmRelease(t, "upgrade", cluster.Chart(), "--reuse-values", "--set", "podEgress={192.0.2.1/24}")
	awaitDoctor("doctor finds the invalid subnet", func(r harness.Result) bool { return strings.Contains(r.Out, "did you mean 192.0.2.0/24?") })
	helmRelease(t, "upgrade", cluster.Chart(), "--reuse-values", "--set", "podEgress={192.0.2.0/24}")
	wait.Until(t, "podEgress applies", func() bool {
		return strings.Contains(admin.trivet(t, "admin", "get", "network/chart-pod-egress").Out, "192.0.2.0/24")
	})
	if after := readServer(); after != before {
		t.Errorf("changing podEgress took the servers from generation %s to %s", before, after)
	}

	// The upgrade replaces the server, and with it the state.
	helmRelease(t, "upgrade", cluster.Chart(), "--reuse-values", "--set", "node.containerdSocket=,log.format=text,requests.enabled=true")
	awaitTrivet(t)
	awaitDoctor("the installation is healthy", func(r harness.Result) bool { return r.Code == 0 })
	checkIntercept(t)
	checkRequests(t)
}

func TestPodsCanBeScraped(t *testing.T) {
	t.Parallel()
	setup(t)
	for _, pod := range installation.pods(t, "app.kubernetes.io/name=trivet") {
		url := "http://" + net.JoinHostPort(pod.Status.PodIP, pod.Annotations["prometheus.io/port"])
		if body, err := get(t.Context(), caller(), url+"/metrics"); err != nil || !strings.Contains(body, "trivet_") {
			t.Errorf("metrics of %s = %.100q, %v; want trivet's", pod.Name, body, err)
		}
		if _, err := get(t.Context(), caller(), url+"/debug/pprof/"); err == nil {
			t.Errorf("%s serves profiles without authentication", pod.Name)
		}
	}
}

// createToken returns a ServiceAccount token, bound to pod unless that is empty.
func (ns namespace) createToken(t *testing.T, account, audience, pod string) string {
	t.Helper()
	var req authenticationv1.TokenRequest
	req.Kind, req.APIVersion = "TokenRequest", authenticationv1.SchemeGroupVersion.String()
	req.Spec.Audiences = strings.Fields(audience)
	if pod != "" {
		req.Spec.BoundObjectRef = &authenticationv1.BoundObjectReference{APIVersion: "v1", Kind: "Pod", Name: pod}
	}
	must(t, cluster.Admin.REST(kubeapi.Pods).Post().Namespace(ns.name).Resource("serviceaccounts").Name(account).SubResource("token").
		Body(&req).Do(t.Context()).Into(&req))
	return req.Status.Token
}

func TestNodeEnrollment(t *testing.T) {
	t.Parallel()
	tenant := newNamespace(t)
	pod, server := installation.pods(t, nodeSelector)[0], installation.pods(t, serverSelector)[0]
	node := pod.Spec.NodeName
	tenant.apply(t, `
apiVersion: v1
kind: ServiceAccount
metadata: {name: trivet-node}
---
apiVersion: v1
kind: Pod
metadata: {name: impostor}
spec: {serviceAccountName: trivet-node, nodeName: `+node+`, containers: [`+sampleContainer+`]}`)

	dir := t.TempDir()
	account := enroll.ServiceAccount{TokenFile: filepath.Join(dir, "token"), CAFile: filepath.Join(dir, "root")}
	root := installation.kubectl(t, "get", "configmap", kube.ClusterConfigMap, "-o", `jsonpath={.data.ca\.crt}`)
	must(t, os.WriteFile(account.CAFile, []byte(root), 0o600))
	fromNode := dialer.Func(func(ctx context.Context, address string) (net.Conn, error) {
		return cluster.Dialer(kubetest.Node1)(ctx, "tcp", address)
	})
	valid := installation.createToken(t, "trivet-node", kube.TokenAudience, pod.Name)
	for _, tt := range []struct{ desc, token, name, wantErr string }{
		{"valid", valid, node, ""},
		{"another node", valid, "node-9", "is for node"},
		{"garbage", "a.b.c", node, "rejected"},
		{"API server's audience", installation.createToken(t, "trivet-node", "", pod.Name), node, "audience"},
		{"no pod", installation.createToken(t, "trivet-node", kube.TokenAudience, ""), node, "not bound"},
		{"another account", installation.createToken(t, "trivet-server", kube.TokenAudience, server.Name), server.Spec.NodeName, "belongs to"},
		{"another namespace", tenant.createToken(t, "trivet-node", kube.TokenAudience, "impostor"), node, "belongs to"},
	} {
		must(t, os.WriteFile(account.TokenFile, []byte(tt.token), 0o600))
		err := account.Enroll(harness.Deadline(t, timeout), t.TempDir(), enroll.Request{
			Name: tt.name, Servers: []string{net.JoinHostPort(server.Status.PodIP, "7400")}, Dialer: fromNode,
		})
		if tt.wantErr == "" {
			must(t, err)
		} else if errs.Reason(err) != "TOKEN_INVALID" || !strings.Contains(err.Error(), tt.wantErr) {
			t.Errorf("%s: Enroll() = %v, want TOKEN_INVALID with %q", tt.desc, err, tt.wantErr)
		}
	}
}

func TestDebugFromDaemonSet(t *testing.T) {
	t.Parallel()
	setup(t)
	admin := newAdmin(t)

	out := admin.mustTrivet(t, "debug", "trace", "--node", kubetest.Node1, "--event", "sched:sched_switch", "--count", "5")
	if !strings.Contains(out, "sched_switch") {
		t.Errorf("trace = %q, want sched_switch events", out)
	}

	const image = "localhost/loaded:1"
	archive := filepath.Join(admin.home, "image.tar")
	run(t, kubetest.Node2, "sh", "-ec", `ctr -n k8s.io images tag --force "$0" "$1"; ctr -n k8s.io images export "$2" "$1"`, kubetest.Toolbox, image, archive)
	admin.mustTrivet(t, "debug", "load-image", "--node", kubetest.Node1, archive)
	if out := run(t, kubetest.Node1, "ctr", "-n", "k8s.io", "images", "remove", image); out != image {
		t.Errorf("removed image %q, want %s", out, image)
	}

	r := admin.trivet(t, "debug", "kubeconfig", "--node", kubetest.Node1, "--user", "alice", "--file", "alice.conf")
	if r.Code == 0 || !strings.Contains(r.Err, "client CA") || !strings.Contains(r.Err, "debug.kubeconfig.caSecret") {
		t.Errorf("debug kubeconfig: exit %d, %q; want the cause and the chart value", r.Code, r.Err)
	}
}
