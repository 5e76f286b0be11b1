//go:build e2e

package kubernetes

import (
	"fmt"
	"net"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"trivet/test/kit/harness"
	"trivet/test/kit/kubetest"
	"trivet/test/kit/wait"
)

// startPersonal runs "trivet intercept" until it has suggested a request.
func (u *user) startPersonal(t *testing.T, args ...string) *harness.Process {
	t.Helper()
	p := harness.Launch(t, u.command(t, append([]string{"sh", "-c", `exec trivet intercept "$@" >&2`, "sh"}, args...)...))
	awaitSuggestion(t, p)
	return p
}

// awaitSuggestion returns the command that p suggests to try its intercept.
func awaitSuggestion(t *testing.T, p *harness.Process) string {
	t.Helper()
	var match []string
	wait.For(t, timeout, "a command is suggested", func() error {
		match = regexp.MustCompile(`try: (.*)\n`).FindStringSubmatch(p.Stderr())
		if match == nil {
			return fmt.Errorf("output so far: %s", p.Stderr())
		}
		return nil
	})
	return match[1]
}

// trySuggestion runs the command that p suggests, which must reach a local process with the user's short name.
func (u *user) trySuggestion(t *testing.T, p *harness.Process) {
	t.Helper()
	name, _, _ := strings.Cut(u.name, "@")
	_, finish := u.startScript(t, true, awaitSuggestion(t, p))
	finish(name)
}

// interrupt ends a command as Ctrl-C does, and waits for it.
func interrupt(t *testing.T, p *harness.Process) {
	t.Helper()
	must(t, p.Signal(syscall.SIGINT))
	_, err := p.Wait(harness.Deadline(t, timeout))
	must(t, err)
}

// nodeLocalDNS is the customary address of a DNS cache on each node.
const nodeLocalDNS = "169.254.20.10"

// dnsCacheManifest serves nodeLocalDNS on the first node.
const dnsCacheManifest = `
---
apiVersion: v1
kind: Pod
metadata: {name: dns-cache}
spec:
  nodeName: ` + kubetest.Node1 + `
  hostNetwork: true
  terminationGracePeriodSeconds: 0
  containers:
  - name: cache
    image: localhost/coredns:1
    command: [sh, -c, 'printf "%s\n" ". {" "bind $0" "forward . 10.96.0.10" "}" >/Corefile; exec coredns -conf /Corefile', ` + nodeLocalDNS + `]
    readinessProbe: {tcpSocket: {host: ` + nodeLocalDNS + `, port: 53}, periodSeconds: 1}
`

// TestServiceKinds intercepts and calls one pod through each kind of Service. The pod uses a DNS cache on its node.
func TestServiceKinds(t *testing.T) {
	t.Parallel()
	ns := newNamespace(t)
	run(t, kubetest.Node1, "ip", "address", "replace", nodeLocalDNS+"/32", "dev", "lo")
	kinds := map[string]string{"node-port": "type: NodePort", "headless": "clusterIP: None"}
	if strings.Contains(kubectl(t, "get", "node", kubetest.Node1, "-o", "jsonpath={.spec.podCIDRs}"), ":") {
		kinds["ipv6"] = "ipFamilies: [IPv6]"
	}
	manifest := dnsCacheManifest + deployment("web", 1, fmt.Sprintf(`nodeName: %s, containers: [%s], dnsPolicy: None,
dnsConfig: {nameservers: [%s], searches: [%s.svc.%s, svc.%[5]s, %[5]s], options: [{name: ndots, value: "5"}]}`,
		kubetest.Node1, sampleContainer, nodeLocalDNS, ns.name, cluster.Domain))
	for name, field := range kinds {
		manifest += strings.Replace(serviceManifest(name, "web", "8080"), "spec: {", "spec: {"+field+", ", 1)
	}
	ns.apply(t, manifest)
	ns.awaitRollout(t, "deployment/web")
	ns.kubectl(t, "wait", "pod/dns-cache", "--for", "condition=Ready", "--timeout", timeout.String())
	ann, pod := ns.newDeveloper(t, toAnn.name), ns.pods(t, "app=web")[0]
	local := ann.startLocal(t, toAnn.name)

	for name := range kinds {
		t.Run(name, func(t *testing.T) {
			// The callers are on the other node.
			address, url := ns.serviceAddress(t, name, 80), name
			switch name {
			case "node-port":
				address = net.JoinHostPort(pod.Status.HostIP, ns.kubectl(t, "get", "service", name, "-o", "jsonpath={..nodePort}"))
			case "headless":
				address, url = net.JoinHostPort(pod.Status.PodIP, "8080"), name+":8080"
			}
			awaitBody(t, "http://"+address, "app")
			_, finish := ann.startRun(t, true, fmt.Sprintf("curl -fsS %s/bytes/1000000 | wc -c", url))
			finish("1000000")

			p := ann.startPersonal(t, "svc/"+name, "-p", local.port, "--header", toAnn.header+"="+toAnn.value)
			defer interrupt(t, p)
			http1, rpc := dialHTTP1(t, cluster.Dialer(kubetest.Node2), address), dialGRPC(t, cluster.Dialer(kubetest.Node2), address)
			for _, to := range []recipient{toAnn, toApp} {
				must(t, http1.call(to, 1<<20))
				must(t, rpc.call(to, 1<<20))
			}
			ann.trySuggestion(t, p)
		})
	}
}

// TestSuggestedRequests runs each form of the line "try:". TestServiceKinds and TestMeshes do so on other networks.
func TestSuggestedRequests(t *testing.T) {
	t.Parallel()
	ns := newNamespace(t)
	service, ann := ns.deploySample(t, "web", 1), ns.newDeveloper(t, toAnn.name)
	local, pod := ann.startLocal(t, toAnn.name), "pod/"+ns.pods(t, "app=web")[0].Name
	for _, args := range [][]string{{pod}, {"web", "--method", "PUT", "--route", "/carts/*/items", "--header", "x-dev=o'b c"}} {
		p := ann.startPersonal(t, append(args, "-p", local.port)...)
		ann.trySuggestion(t, p)
		interrupt(t, p)
	}
	for _, args := range [][]string{{"svc/web"}, {pod}, {pod, "--network", "proxy"}} {
		port := laptopPort()
		p, _ := ann.startRun(t, true, "exec "+cluster.Sample()+" -name ann -listen :"+port, append(args, "-p", port)...)
		ann.trySuggestion(t, p)
		interrupt(t, p)
	}

	ns.apply(t, `{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: web},
  spec: {rules: [{host: shop.test, http: {paths: [{path: /shop, pathType: Prefix, backend: {service: {name: web, port: {name: web}}}}]}}]}}`)
	wait.For(t, timeout, "the suggestion uses the Ingress", func() error {
		p := ann.startPersonal(t, "web", "-p", local.port)
		defer interrupt(t, p)
		// The cluster has no Ingress controller, so the Service gets the request as a proxy would.
		command := awaitSuggestion(t, p)
		if !strings.Contains(command, "shop.test") {
			return fmt.Errorf("the command is %s", command)
		}
		if out := run(t, kubetest.Node1, "env", "http_proxy="+service, "no_proxy=", "sh", "-c", command); out != toAnn.name {
			t.Errorf("%s: output %q, want %q", command, out, toAnn.name)
		}
		return nil
	})
}

// TestSuggestedRequestUnderNetworkPolicy drops packets on the pod's node, as a network plug-in
// does for a policy that denies by default. The cluster's own plug-ins enforce no policy.
func TestSuggestedRequestUnderNetworkPolicy(t *testing.T) {
	t.Parallel()
	for direction, match := range map[string]string{"ingress": "daddr", "egress": "saddr"} {
		t.Run(direction, func(t *testing.T) {
			t.Parallel()
			ns := newNamespace(t)
			ns.deploySample(t, "web", 1)
			ann, pod := ns.newDeveloper(t, toAnn.name), ns.pods(t, "app=web")[0]
			run(t, pod.Spec.NodeName, "nft", fmt.Sprintf(
				"table ip %s { chain forward { type filter hook forward priority filter; ip %s %s ct state new drop; }; }", ns.name, match, pod.Status.PodIP))
			defer run(t, pod.Spec.NodeName, "nft", "delete table ip "+ns.name)

			command := awaitSuggestion(t, ann.startPersonal(t, "web", "-p", ann.startLocal(t, toAnn.name).port))
			p, _ := ann.startScript(t, true, command)
			awaitOutput(t, p, "NetworkPolicy")
		})
	}
}
