//go:build e2e

package kubernetes

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net"
	"net/netip"
	"strconv"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/tools/clientcmd"

	"trivet/internal/kube/kubeapi"
	"trivet/proto/telepresence/manager"
	"trivet/test/kit/harness"
	"trivet/test/kit/kubetest"
	"trivet/test/kit/peersim"
	"trivet/test/kit/wait"
)

// An upstreamUser runs simulated Telepresence clients with a user's permissions.
type upstreamUser struct {
	t       *testing.T
	user    *user
	manager *corev1.Pod
}

// newUpstreamUser finds the manager as the upstream client does.
func newUpstreamUser(t *testing.T, u *user) upstreamUser {
	t.Helper()
	config, err := clientcmd.BuildConfigFromFlags("", u.kubeconfig)
	must(t, err)
	config.Dial = cluster.Dialer(kubetest.Laptop)
	api, err := kubeapi.NewClient(config)
	must(t, err)
	var svc corev1.Service
	wait.For(t, timeout, "the user may log in", func() error {
		return api.Get(t.Context(), kubeapi.Services, kubetest.Namespace, "traffic-manager", &svc)
	})
	if p := svc.Spec.Ports[0]; p.Name != "api" || p.Port != 8081 {
		t.Fatalf("Service port = %v, want api and 8081", p)
	}
	var pods corev1.PodList
	selector := metav1.FormatLabelSelector(&metav1.LabelSelector{MatchLabels: svc.Spec.Selector})
	must(t, api.REST(kubeapi.Pods).Get().Namespace(kubetest.Namespace).Resource("pods").Param("labelSelector", selector).Do(t.Context()).Into(&pods))
	return upstreamUser{t, u, &pods.Items[0]}
}

// forward returns a Dialer that runs one port-forward on the laptop for each connection.
func (s upstreamUser) forward(namespace, pod string, port int32) peersim.Dialer {
	return func(context.Context) (grpc.ClientConnInterface, func(), error) {
		local := laptopPort()
		cmd := cluster.Command(s.t.Context(), kubetest.Laptop,
			"kubectl", "--kubeconfig", s.user.kubeconfig, "-n", namespace, "port-forward", pod, fmt.Sprint(local, ":", port))
		harness.Launch(s.t, harness.Command{Name: "kubectl", Path: cmd.Path, Args: cmd.Args[1:]})
		dial := func(ctx context.Context, address string) (conn net.Conn, err error) {
			err = wait.Poll(ctx, func() (err error) {
				conn, err = cluster.Dialer(kubetest.Laptop)(ctx, "tcp", address)
				return err
			})
			return conn, err
		}
		cc, err := grpc.NewClient("passthrough:///127.0.0.1:"+local, grpc.WithContextDialer(dial), grpc.WithTransportCredentials(insecure.NewCredentials()))
		return cc, func() { _ = cc.Close() }, err
	}
}

func (s upstreamUser) config() peersim.Client22Config {
	return peersim.Client22Config{
		Dial: s.forward(kubetest.Namespace, s.manager.Name, 8081),
		Info: &manager.ClientInfo{Name: "alice@laptop", InstallId: "i", Product: "telepresence", Version: "v2.22.4", Namespace: "upstream"},
		Agents: func(p *manager.AgentPodInfo) peersim.Dialer {
			return s.forward(p.GetNamespace(), p.GetPodName(), p.GetApiPort())
		},
		Target: func(ctx context.Context, to peersim.Conn) (io.ReadWriteCloser, error) {
			return cluster.Dialer(kubetest.Laptop)(ctx, "tcp", to.To.String())
		},
	}
}

func connectUpstream(ctx context.Context, t *testing.T, cfg peersim.Client22Config) *peersim.Client22 {
	t.Helper()
	c, err := peersim.Connect22(ctx, cfg)
	must(t, err)
	t.Cleanup(c.Close)
	return c
}

func wantUpstreamError(t *testing.T, err error, text string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		t.Errorf("error = %v, want %q", err, text)
	}
}

// getThroughTunnel fetches / from an address in the cluster.
func getThroughTunnel(ctx context.Context, c *peersim.Client22, address string) (string, error) {
	tunnel, err := c.DialOut(ctx, peersim.Conn{Protocol: peersim.TCP, From: netip.MustParseAddrPort("10.201.0.2:40000"), To: netip.MustParseAddrPort(address)})
	if err != nil {
		return "", err
	}
	defer tunnel.Close()
	if _, err := io.WriteString(tunnel, "GET / HTTP/1.0\r\n\r\n"); err != nil {
		return "", err
	}
	response, err := tunnel.RecvData()
	return string(response), err
}

// upstreamWorkloads has a Service that is named unlike its workload, and a pod whose
// traffic-agent container relays a simulated agent, so that it has the pod's address.
var upstreamWorkloads = deployment("shop", 2, `containers: [{name: app, image: $IMAGE, command: [sample], env: [{name: COLOR, value: blue}],
ports: [{containerPort: 8080}, {name: metrics, containerPort: 29900}]}]`) +
	deployment("side", 1, `containers: [{name: app, image: $IMAGE, command: [sample], ports: [{name: tm-http, containerPort: 8080}]},
{name: traffic-agent, image: $IMAGE, ports: [{name: http, containerPort: 9900}],
command: [busybox, nc, -ll, -p, "7000", -e, busybox, nc, traffic-manager.trivet, "8081"]}]`)

// externalHost is outside the cluster, and in the podEgress of testdata/values.yaml.
const externalHost = "10.200.0.50"

// serviceFor returns a Service without a selector whose port 80 leads to an address.
func serviceFor(name, ip string, port int) string {
	return fmt.Sprintf(`
---
{apiVersion: v1, kind: Service, metadata: {name: %[1]s}, spec: {ports: [{port: 80}]}}
---
{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: {name: %[1]s, labels: {kubernetes.io/service-name: %[1]s}},
  addressType: IPv4, ports: [{name: "", port: %[3]d}], endpoints: [{addresses: [%[2]s]}]}
`, name, ip, port)
}

// startExternalHost serves "external" on port 80 of externalHost, and adds the Services that
// testUpstreamDestinations uses.
func startExternalHost(t *testing.T, ns namespace, serverIP string) {
	t.Helper()
	run(t, kubetest.Control, "ip", "address", "replace", externalHost+"/24", "dev", "lan")
	cmd := cluster.Command(t.Context(), kubetest.Control, cluster.Sample(), "-name", "external", "-listen", externalHost+":80")
	harness.Launch(t, harness.Command{Name: "external", Path: cmd.Path, Args: cmd.Args[1:]})
	ns.apply(t, serviceFor("managed", externalHost, 80)+
		serviceFor("primary", ns.pods(t, "app=shop")[0].Status.PodIP, 8080)+
		serviceFor("foreign", serverIP, 7401))
	awaitBody(t, "http://"+ns.serviceAddress(t, "managed", 80), "external")
	awaitBody(t, "http://"+ns.serviceAddress(t, "primary", 80), "app")
}

func testUpstreamDestinations(ctx context.Context, t *testing.T, ns namespace, c *peersim.Client22) {
	if got := c.Network().GetRouting().GetAlsoProxySubnets(); len(got) != 1 || net.IP(got[0].GetIp()).String() != externalHost {
		t.Errorf("additional subnets = %v, want podEgress", got)
	}
	fetch := func(name, port string) (string, error) {
		ips, err := c.Lookup(ctx, name)
		if len(ips) != 1 {
			return "", fmt.Errorf("addresses of %s: %v, %w", name, ips, err)
		}
		return getThroughTunnel(ctx, c, net.JoinHostPort(ips[0].String(), port))
	}
	for name, want := range map[string]string{"front": "app", "front.upstream": "app", "front.upstream.svc": "app", "primary": "app", "managed": "external"} {
		if got, err := fetch(name, "80"); !strings.HasSuffix(got, want) {
			t.Errorf("response from %s = %q, %v; want %s", name, got, err, want)
		}
	}
	if got, err := getThroughTunnel(ctx, c, externalHost+":80"); !strings.HasSuffix(got, "external") {
		t.Errorf("response from the external host = %q, %v", got, err)
	}
	if got, err := fetch("kubernetes.default", "443"); !strings.Contains(got, "HTTPS server") {
		t.Errorf("response from the API server = %q, %v", got, err)
	}
	for _, closed := range []string{ns.serviceAddress(t, "foreign", 80), "10.200.0.1:6443"} {
		if got, err := getThroughTunnel(ctx, c, closed); err == nil {
			t.Errorf("reached %s: %q", closed, got)
		}
	}
	if ips, _ := c.Lookup(ctx, "kube-dns.kube-system"); len(ips) > 0 {
		t.Errorf("a name in another namespace resolves to %v", ips)
	}
}

func TestUpstreamClient(t *testing.T) {
	t.Parallel()
	ns := createNamespace(t, metav1.ObjectMeta{Name: "upstream"})
	ns.apply(t, strings.Replace(upstreamWorkloads, "{name: shop}", "{name: front}", 1))
	alice := newUser(t, "alice@upstream", ns.name)
	ns.kubectl(t, "create", "rolebinding", "alice", "--clusterrole=trivet-telepresence", "--user", alice.name)
	ns.awaitRollout(t, "deployment")
	front := ns.serviceAddress(t, "front", 80)
	awaitBody(t, "http://"+front, "app")
	localPort, err := strconv.Atoi(alice.startLocal(t, "local").port)
	must(t, err)
	spec := func(workload, port string) *manager.InterceptSpec {
		return &manager.InterceptSpec{
			Name: workload, Client: "alice@laptop", Agent: workload, Mechanism: "tcp", PortIdentifier: port,
			TargetHost: "127.0.0.1", TargetPort: int32(localPort), DialTimeout: int64(timeout),
		}
	}
	ctx, upstream := harness.Deadline(t, 2*timeout), newUpstreamUser(t, alice)
	startExternalHost(t, ns, upstream.manager.Status.PodIP)
	c := connectUpstream(ctx, t, upstream.config())
	m, session, err := c.Manager()
	must(t, err)

	t.Run("network", func(t *testing.T) {
		if n := c.Network(); net.IP(n.GetManagerPodIp()).String() != upstream.manager.Status.PodIP ||
			n.GetManagerPodPort() != 8081 || n.GetServiceSubnet() == nil {
			t.Errorf("cluster info = %v, want %s:8081 and a Service subnet", n, upstream.manager.Status.PodIP)
		}
		for _, name := range []string{"front.", "front.upstream.", "front.upstream.svc.", "front.upstream.svc." + cluster.Domain + "."} {
			got, err := m.LookupDNS(ctx, &manager.DNSRequest{Session: session, Name: name, Type: 1})
			if !bytes.HasSuffix(got.GetRrs(), netip.MustParseAddrPort(front).Addr().AsSlice()) {
				t.Errorf("LookupDNS(%s) = %v, %v; want the address of %s", name, got, err, front)
			}
		}
		if got, err := getThroughTunnel(ctx, c, front); !strings.HasSuffix(got, "app") {
			t.Errorf("response from the ClusterIP = %q, %v", got, err)
		}
		if got, err := getThroughTunnel(ctx, c, net.JoinHostPort(upstream.manager.Status.PodIP, "7401")); err == nil {
			t.Errorf("reached trivet's own namespace: %q", got)
		}
	})

	t.Run("destinations without an agent", func(t *testing.T) { testUpstreamDestinations(ctx, t, ns, c) })

	t.Run("uninstall", func(t *testing.T) {
		_, err := m.UninstallAgents(ctx, &manager.UninstallAgentsRequest{SessionInfo: session, Agents: []string{"shop"}})
		must(t, err)
	})

	t.Run("ingest", func(t *testing.T) {
		agent, err := c.Ingest(ctx, "shop")
		must(t, err)
		if env := agent.GetContainers()["app"].GetEnvironment(); env["COLOR"] != "blue" || agent.GetApiPort() != 29901 {
			t.Errorf("agent = %v, want COLOR=blue and the first undeclared port", agent)
		}
		_, err = get(ctx, caller(), "http://"+net.JoinHostPort(agent.GetPodIp(), "29901"))
		wantUpstreamError(t, err, "connection refused")
	})

	t.Run("ingest beside an injected container", func(t *testing.T) {
		// A pod that its ReplicaSet adopts has other containers than the template, as after a mesh's webhook.
		ns.apply(t, `{apiVersion: v1, kind: Pod, metadata: {name: meshed, labels: {app: meshed}}, spec: {terminationGracePeriodSeconds: 1,
			containers: [{name: app, image: $IMAGE, command: [sample]}, {name: proxy, image: $IMAGE, command: [busybox, sleep, "3600"]}]}}`)
		ns.kubectl(t, "wait", "pod/meshed", "--for", "condition=Ready", "--timeout", timeout.String())
		ns.apply(t, controllerManifest("apps/v1", "ReplicaSet", "meshed", "meshed", "replicas: 1"))
		wait.For(t, timeout, "the agent has only the template's container", func() error {
			agent, err := c.Ingest(ctx, "meshed")
			if containers := agent.GetContainers(); err == nil && (agent.GetPodName() != "meshed" || len(containers) != 1 || containers["app"] == nil) {
				return fmt.Errorf("the agent is %v", agent)
			}
			return err
		})
	})

	t.Run("destinations with an agent", func(t *testing.T) { testUpstreamDestinations(ctx, t, ns, c) })

	t.Run("intercept", func(t *testing.T) {
		for _, port := range []string{"web", "80", ""} {
			got, err := c.Intercept(ctx, spec("shop", port))
			must(t, err)
			if s := got.GetSpec(); s.GetServiceName() != "front" || s.GetServicePort() != 80 || s.GetContainerPort() != 8080 ||
				got.GetEnvironment()["COLOR"] != "blue" {
				t.Errorf("intercept of port %q = %v", port, got)
			}
			awaitBody(t, "http://"+front, "local")
			must(t, c.Remove(ctx, "shop"))
			awaitBody(t, "http://"+front, "app")
		}
	})

	t.Run("mounts", func(t *testing.T) { testUpstreamMounts(ctx, t, ns, upstream, spec("shop", "web")) })

	t.Run("bearer token", func(t *testing.T) {
		_, err := peersim.Connect22(metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer forged"), upstream.config())
		wantUpstreamError(t, err, "rejected the bearer token")

		ns.apply(t, `{apiVersion: rbac.authorization.k8s.io/v1, kind: Role, metadata: {name: connect},
  rules: [{apiGroups: [trivet.dev], resources: [workloads], verbs: [connect]}]}`)
		ns.kubectl(t, "create", "rolebinding", "connect", "--role=connect", "--serviceaccount=upstream:default")
		asRobot := metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+ns.kubectl(t, "create", "token", "default"))
		robot := connectUpstream(asRobot, t, upstream.config())
		_, err = robot.Intercept(asRobot, spec("shop", "web"))
		wantUpstreamError(t, err, "verbs: [steal]")
		_, err = robot.Ingest(asRobot, "shop")
		wantUpstreamError(t, err, "verbs: [env]")
		_, err = m.Remain(ctx, &manager.RemainRequest{Session: robot.Session()})
		wantUpstreamError(t, err, "not found")

		ns.kubectl(t, "create", "rolebinding", "robot", "--clusterrole=trivet-telepresence", "--serviceaccount=upstream:default")
		wait.For(t, timeout, "the binding applies", func() error {
			_, err := robot.Intercept(asRobot, spec("shop", "web"))
			return err
		})
		awaitBody(t, "http://"+front, "local")

		// RBAC also opens the destinations of a namespace that the listener does not serve.
		kubectl(t, "-n", "kube-system", "create", "rolebinding", "upstream-robot", "--clusterrole=trivet-developer", "--serviceaccount=upstream:default")
		t.Cleanup(func() { kubectl(t, "-n", "kube-system", "delete", "rolebinding", "upstream-robot") })
		readiness := net.JoinHostPort(namespace{name: "kube-system"}.pods(t, "k8s-app=kube-dns")[0].Status.PodIP, "8181")
		wait.For(t, timeout, "the binding in another namespace applies", func() error {
			if ips, err := robot.Lookup(asRobot, "kube-dns.kube-system"); len(ips) == 0 {
				return fmt.Errorf("the Service has no address (error: %w)", err)
			}
			_, err := getThroughTunnel(asRobot, robot, readiness)
			return err
		})
		if got, err := getThroughTunnel(ctx, c, readiness); err == nil {
			t.Errorf("a client without a token reached kube-system: %q", got)
		}
		audit := auditLog(t)
		for _, want := range []string{"upstream:127.0.0.1:alice@laptop", "k8s:system:serviceaccount:upstream:default"} {
			if !strings.Contains(audit, want) {
				t.Errorf("the audit log lacks %s:\n%s", want, audit)
			}
		}
	})

	t.Run("sidecar", func(t *testing.T) {
		pod := ns.pods(t, "app=side")[0]
		info := &manager.AgentInfo{
			Name: "side", Namespace: ns.name, Kind: "Deployment", PodName: pod.Name, PodUid: string(pod.UID), PodIp: pod.Status.PodIP,
			Product: "telepresence", Version: "v2.22.4", Mechanisms: []*manager.AgentInfo_Mechanism{{Name: "tcp", Product: "telepresence", Version: "v2.22.4"}},
		}
		_, err := m.ArriveAsAgent(ctx, info)
		wantUpstreamError(t, err, "is not a traffic-agent sidecar")
		fromPod := upstream.config()
		fromPod.Dial = upstream.forward(ns.name, pod.Name, 7000)
		_, err = peersim.Connect22(ctx, fromPod)
		wantUpstreamError(t, err, "port-forward")

		agent := peersim.StartLegacyAgent(ctx, peersim.LegacyAgentConfig{Dial: fromPod.Dial, Info: info, MountPoint: "/sidecar"})
		defer agent.Close()
		viaManager := upstream.config()
		viaManager.Agents = nil
		got, err := connectUpstream(ctx, t, viaManager).Intercept(ctx, spec("side", "http"))
		if err != nil || got.GetMountPoint() != "/sidecar" || got.GetSpec().GetContainerPort() != 8080 || !c.Lists("side") {
			t.Errorf("Intercept() = %v, %v; want a listed workload that its sidecar serves: %v", got, err, agent.Since(0))
		}
		_, err = m.UninstallAgents(ctx, &manager.UninstallAgentsRequest{SessionInfo: session, Agents: []string{"side"}})
		wantUpstreamError(t, err, "not run by a node")
	})
}

func TestUpstreamClientsAreOffByDefault(t *testing.T) {
	t.Parallel()
	setup(t)
	manifests := run(t, kubetest.Laptop, "helm", "template", cluster.Chart(), "-n", kubetest.Namespace)
	for _, text := range []string{"upstream:", "port: 8081", "trivet-telepresence", "trivet-tricorder", ":7837"} {
		if strings.Contains(manifests, text) {
			t.Errorf("the default manifests contain %q", text)
		}
	}
}
