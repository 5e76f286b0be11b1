//go:build linux

package chaos

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"

	appsv1 "k8s.io/api/apps/v1"
	authenticationv1 "k8s.io/api/authentication/v1"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/clientcmd"
	clientcmdapi "k8s.io/client-go/tools/clientcmd/api"
	"sigs.k8s.io/yaml"

	"trivet/dev/launch"
	"trivet/internal/config"
	"trivet/internal/kube"
	"trivet/internal/kube/kubeapi"
	"trivet/test/kit/kubetest"
	"trivet/test/kit/netsim"
)

const (
	apiServerPort = 6443
	// etcdQuota is etcd's default limit, at which Kubernetes stops.
	etcdQuota = 2 << 30
	// The ports in the chart.
	serverPort, adminPortOfServer                = 7400, 7401
	directPortOfNode, adminPortOfNode, agentPort = 7410, 7411, 9900
)

var serviceAccounts = corev1.SchemeGroupVersion.WithResource("serviceaccounts")

// A controlPlane is a real API server without controllers or kubelets. The run does their
// work: it starts the chart's containers and reports the status of pods.
type controlPlane struct {
	tools kubetest.Tools
	host  *netsim.Host
	ca    []byte
	// tokens holds the bearer token of each user.
	tokens map[string]string
	admin  *kubeapi.Client

	// The objects of the rendered chart.
	statefulSet appsv1.StatefulSet
	daemonSet   appsv1.DaemonSet
}

func (r *run) startControlPlane(ctx context.Context) (err error) {
	k := &r.kubernetes
	k.tools, err = kubetest.FindTools(ctx)
	if err != nil {
		return err
	}
	k.host, err = r.addHost("control")
	if err != nil {
		return err
	}
	k.tokens = map[string]string{}
	var users string
	for _, name := range []string{"admin", "bob", "carol", "mallory"} {
		k.tokens[name] = rand.Text()
		users += fmt.Sprintf("%s,%s,%[2]s,%s\n", k.tokens[name], name, map[string]string{"admin": "system:masters"}[name])
	}
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return err
	}
	der, err := x509.MarshalECPrivateKey(key)
	if err != nil {
		return err
	}
	etcd := r.newContainer(r.newTool("etcd", "--data-dir", r.cluster.Path("etcd", "data", "db")), 0, etcdQuota)
	api := r.newContainer(r.newTool("kube-apiserver",
		"--etcd-servers", "http://127.0.0.1:2379", "--advertise-address", k.host.Addr.String(),
		"--cert-dir", r.cluster.Path("kube-apiserver"), "--token-auth-file", "/run/users.csv", "--authorization-mode", "RBAC",
		"--service-cluster-ip-range", "10.96.0.0/16", "--allow-privileged", "--feature-gates", "WatchList=false", // see cluster.sh
		"--service-account-issuer", "https://kubernetes.default.svc.cluster.local",
		"--service-account-key-file", "/run/accounts.key", "--service-account-signing-key-file", "/run/accounts.key"), 0, 0)
	api.files["users.csv"], api.files["accounts.key"] = users, string(pem.EncodeToMemory(&pem.Block{Type: "EC PRIVATE KEY", Bytes: der}))
	return sequence(ctx, apply(r.startContainer, etcd, api), r.eventually(CheckStatus, func(ctx context.Context) (err error) {
		k.ca, err = os.ReadFile(r.cluster.Path("kube-apiserver", "apiserver.crt"))
		if err != nil {
			return err
		}
		k.admin, err = k.newClient(k.tokens["admin"], func(ctx context.Context, address string) (net.Conn, error) {
			return launch.Dial(ctx, k.host.NS, address)
		})
		if err != nil {
			return err
		}
		return k.admin.REST(kubeapi.Pods).Get().AbsPath("/readyz").Do(ctx).Error()
	}))
}

// newTool returns a Kubernetes program on the control plane's host that is not started.
func (r *run) newTool(name string, args ...string) *launch.Process {
	p := r.newProcess(name, r.kubernetes.host, args...)
	p.Path = r.kubernetes.tools.Path(name)
	return p
}

// runTool runs kubectl or helm to its end.
func (r *run) runTool(ctx context.Context, name string, args ...string) (string, error) {
	var stdout strings.Builder
	p := r.newTool(name, args...)
	p.Stdout, p.Quiet = &stdout, true
	if err := p.Start(); err != nil {
		return "", err
	}
	if code, err := p.Wait(ctx); err != nil || code != 0 {
		return "", errors.Join(err, killIfRunning(p), fmt.Errorf("%s %v: %s", name, args, p.LogTail()))
	}
	return stdout.String(), nil
}

func (k *controlPlane) url() string { return "https://" + addressOf(k.host, apiServerPort) }

func (k *controlPlane) newClient(token string, dial func(context.Context, string) (net.Conn, error)) (*kubeapi.Client, error) {
	return kubeapi.NewClient(&rest.Config{
		Host: k.url(), BearerToken: token, TLSClientConfig: rest.TLSClientConfig{CAData: k.ca},
		Proxy: http.ProxyURL(nil), WarningHandler: rest.NoWarnings{},
		Dial: func(ctx context.Context, _, address string) (net.Conn, error) { return dial(ctx, address) },
	})
}

func (r *run) writeKubeconfig(name string) (path string, err error) {
	k := &r.kubernetes
	path = r.cluster.Path("home", name, "kubeconfig")
	return path, clientcmd.WriteToFile(clientcmdapi.Config{
		Clusters:       map[string]*clientcmdapi.Cluster{"test": {Server: k.url(), CertificateAuthorityData: k.ca}},
		AuthInfos:      map[string]*clientcmdapi.AuthInfo{name: {Token: k.tokens[name]}},
		Contexts:       map[string]*clientcmdapi.Context{"test": {Cluster: "test", AuthInfo: name}},
		CurrentContext: "test",
	}, path)
}

// addKubernetesUser returns a user on a new laptop. Without a kubelet there are no port
// forwards, so the user dials the servers.
func (r *run) addKubernetesUser(name string) (*user, error) {
	host, hostErr := r.addHost(name)
	kubeconfig, err := r.writeKubeconfig(name)
	u := &user{name: name, host: host, flags: []string{"--kubeconfig", kubeconfig}}
	for _, s := range r.servers {
		u.flags = append(u.flags, "--server", s.Config.Advertise)
	}
	return u, errors.Join(hostErr, err)
}

// applyChart creates the chart's objects and the users' grants. The only value that differs
// from its default lets callers without a grant log in, so that they can do more harm.
func (r *run) applyChart(ctx context.Context) error {
	k := &r.kubernetes
	chart, err := r.runTool(ctx, "helm", "template", kubetest.Namespace, k.tools.Chart(), "-n", kubetest.Namespace,
		"--kube-version", "1.34.0", "--set", "login.groups={system:authenticated}")
	if err != nil {
		return err
	}
	for document := range strings.SplitSeq(chart, "\n---\n") {
		var object struct{ Kind string }
		err = errors.Join(err, yaml.Unmarshal([]byte(document), &object))
		switch object.Kind {
		case "StatefulSet":
			err = errors.Join(err, yaml.Unmarshal([]byte(document), &k.statefulSet))
		case "DaemonSet":
			err = errors.Join(err, yaml.Unmarshal([]byte(document), &k.daemonSet))
		}
	}
	var manifests bytes.Buffer
	err = errors.Join(err, k.createNamespace(ctx, kubetest.Namespace), k.createNamespace(ctx, strangerNamespace))
	for _, name := range []string{"bob", "carol", "mallory"} {
		fmt.Fprintf(&manifests, "---\n{apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: {namespace: %s, name: %s},"+
			" roleRef: {kind: ClusterRole, name: trivet-developer}, subjects: [{kind: User, name: %[2]s}]}\n", namespace, name)
	}
	file := r.cluster.Path("manifests.yaml")
	kubeconfig, configErr := r.writeKubeconfig("admin")
	if err := errors.Join(err, configErr, os.WriteFile(file, append(manifests.Bytes(), chart...), 0o600)); err != nil {
		return err
	}
	_, err = r.runTool(ctx, "kubectl", "--kubeconfig", kubeconfig, "create", "--validate=false", "-f", file)
	return err
}

// createToken returns a token of a ServiceAccount.
func (k *controlPlane) createToken(ctx context.Context, namespace, account string, spec authenticationv1.TokenRequestSpec) (string, error) {
	request := &authenticationv1.TokenRequest{Spec: spec}
	request.APIVersion, request.Kind = authenticationv1.SchemeGroupVersion.String(), "TokenRequest"
	body, err := yaml.Marshal(request)
	if err != nil {
		return "", err
	}
	err = k.admin.REST(serviceAccounts).Post().Namespace(namespace).Resource(serviceAccounts.Resource).Name(account).SubResource("token").
		SetHeader("Content-Type", "application/yaml").Body(body).Do(ctx).Into(request)
	return request.Status.Token, err
}

func (k *controlPlane) createNamespace(ctx context.Context, name string) error {
	ns := &corev1.Namespace{ObjectMeta: metav1.ObjectMeta{Name: name}}
	return k.admin.Create(ctx, corev1.SchemeGroupVersion.WithResource("namespaces"), "", ns)
}

func (k *controlPlane) createAccount(ctx context.Context, namespace, name string) error {
	return k.admin.Create(ctx, serviceAccounts, namespace, &corev1.ServiceAccount{ObjectMeta: metav1.ObjectMeta{Name: name}})
}

// createPod creates a pod and reports that it runs on host.
func (k *controlPlane) createPod(ctx context.Context, pod *corev1.Pod, host *netsim.Host) error {
	if err := k.admin.Create(ctx, kubeapi.Pods, pod.Namespace, pod); err != nil {
		return err
	}
	pod.Status.Phase, pod.Status.PodIP = corev1.PodRunning, host.Addr.String()
	pod.Status.Conditions = []corev1.PodCondition{{Type: corev1.PodReady, Status: corev1.ConditionTrue}}
	pod.Status.ContainerStatuses = []corev1.ContainerStatus{
		{Name: pod.Spec.Containers[0].Name, Ready: true, State: corev1.ContainerState{Running: &corev1.ContainerStateRunning{}}},
	}
	return k.admin.Update(ctx, kubeapi.Pods, pod.Namespace, pod.Name, pod, "status")
}

// newChartContainer prepares the container of one of the chart's pods, with its limit and its variables.
func (r *run) newChartContainer(
	ctx context.Context, meta metav1.ObjectMeta, spec corev1.PodSpec, host *netsim.Host, volume int64,
) (*container, *corev1.Pod, error) {
	pod := &corev1.Pod{ObjectMeta: meta, Spec: *spec.DeepCopy()}
	pod.Namespace = kubetest.Namespace
	if err := r.kubernetes.createPod(ctx, pod, host); err != nil {
		return nil, nil, err
	}
	described := pod.Spec.Containers[0]
	args := described.Command[1:]
	args[len(args)-1] = r.cluster.ConfigPath(pod.Name)
	c := r.newContainer(r.newProcess(pod.Name, host, args...), described.Resources.Limits.Memory().Value(), volume)
	fields := map[string]string{
		"metadata.name": pod.Name,
		"metadata.uid":  string(pod.UID),
		"status.podIP":  pod.Status.PodIP,
		"spec.nodeName": pod.Spec.NodeName,
	}
	var references []string
	for _, v := range described.Env {
		value := strings.NewReplacer(references...).Replace(v.Value)
		switch from := v.ValueFrom; {
		case from == nil:
		case from.FieldRef != nil && fields[from.FieldRef.FieldPath] != "":
			value = fields[from.FieldRef.FieldPath]
		case from.ResourceFieldRef != nil && from.ResourceFieldRef.Resource == "limits.memory":
			value = fmt.Sprint(c.memoryLimit / max(from.ResourceFieldRef.Divisor.Value(), 1))
		default:
			return nil, nil, fmt.Errorf("cannot supply the variable %s of the chart", v.Name)
		}
		c.Env, references = append(c.Env, v.Name+"="+value), append(references, "$("+v.Name+")", value)
	}
	return c, pod, nil
}

// chartConfig returns the configuration file of a pod of the chart, with the paths of c.
func chartConfig(c *container, template corev1.PodTemplateSpec) (file object, err error) {
	paths := strings.NewReplacer(
		" /data/", " "+c.volume+"/",
		" /var/lib/trivet", " "+c.volume+"/node",
		" /etc/trivet-identity/", " /run/identity/",
	)
	err = yaml.Unmarshal([]byte(paths.Replace(template.Annotations[kube.Group+"/config"])), &file)
	return file, err
}

func (r *run) startChartServers(ctx context.Context) error {
	k := &r.kubernetes
	set := k.statefulSet.Spec
	token, err := k.createToken(ctx, kubetest.Namespace, set.Template.Spec.ServiceAccountName, authenticationv1.TokenRequestSpec{})
	if err != nil {
		return err
	}
	var containers []*container
	for i := range *set.Replicas {
		name := fmt.Sprint(k.statefulSet.Name, "-", i)
		host, err := r.addHost(name)
		if err != nil {
			return err
		}
		spec, claim := *set.Template.Spec.DeepCopy(), set.VolumeClaimTemplates[0]
		spec.Volumes = append(spec.Volumes, corev1.Volume{Name: claim.Name})
		meta := metav1.ObjectMeta{Name: name, Labels: set.Template.Labels}
		c, _, err := r.newChartContainer(ctx, meta, spec, host, claim.Spec.Resources.Requests.Storage().Value())
		if err != nil {
			return err
		}
		c.Env = append(c.Env, "KUBERNETES_SERVICE_HOST="+k.host.Addr.String(), fmt.Sprint("KUBERNETES_SERVICE_PORT=", apiServerPort))
		c.files["secrets/kubernetes.io/serviceaccount/token"], c.files["secrets/kubernetes.io/serviceaccount/ca.crt"] = token, string(k.ca)
		c.AdminAddr = addressOf(host, adminPortOfServer)
		file, err := chartConfig(c, set.Template)
		if err := errors.Join(err, r.cluster.SaveConfig(name, file)); err != nil {
			return err
		}
		s := &server{Server: &launch.Server{Process: c.Process}, host: host}
		s.Config.Advertise = addressOf(host, serverPort)
		r.servers, containers = append(r.servers, s), append(containers, c)
	}
	return sequence(ctx, apply(r.startContainer, containers...), r.awaitServers)
}

// resolverFiles returns the /etc/hosts and /etc/resolv.conf of the chart's pods.
func (r *run) resolverFiles() (hosts, resolvConf string) {
	hosts = "127.0.0.1 localhost\n"
	for _, s := range r.servers {
		hosts += fmt.Sprintf("%s %s.%s.svc\n", s.host.Addr, s.Name, kubetest.Namespace)
	}
	return hosts, fmt.Sprintf("search %s.svc.cluster.local svc.cluster.local cluster.local\nnameserver 127.0.0.1\n", kubetest.Namespace)
}

// startChartNode starts a node with the pod web, of which it learns from a file instead of
// containerd. Unlike in the chart, the agent port for upstream clients is open.
func (r *run) startChartNode(ctx context.Context) error {
	// The state directory is on the host, for which the chart names no size.
	const stateDirSize = 2 << 30
	k, name := &r.kubernetes, r.newName("node")
	n := &node{}
	var published corev1.ConfigMap
	var errs [4]error
	n.host, errs[0] = r.addHost(name)
	n.web, errs[1] = r.addPod(ctx, "web")
	errs[2] = k.admin.Create(ctx, kubeapi.Nodes, "", &corev1.Node{ObjectMeta: metav1.ObjectMeta{Name: name}})
	errs[3] = r.await(ctx, CheckStatus, func(ctx context.Context) error {
		return k.admin.Get(ctx, kubeapi.ConfigMaps, kubetest.Namespace, kube.ClusterConfigMap, &published)
	})
	if err := errors.Join(errs[:]...); err != nil {
		return err
	}
	r.rootCA = published.Data[kube.KeyCA]
	web, webErr := k.createWorkload(ctx, namespace, "web", name, n.web)
	template := k.daemonSet.Spec.Template
	template.Spec.NodeName = name
	c, pod, err := r.newChartContainer(ctx, metav1.ObjectMeta{Name: name, Labels: template.Labels}, template.Spec, n.host, stateDirSize)
	if err := errors.Join(webErr, err); err != nil {
		return err
	}
	token, tokenErr := k.createToken(ctx, pod.Namespace, pod.Spec.ServiceAccountName, authenticationv1.TokenRequestSpec{
		Audiences:      []string{kube.TokenAudience},
		BoundObjectRef: &authenticationv1.BoundObjectReference{APIVersion: "v1", Kind: "Pod", Name: pod.Name},
	})
	file, err := chartConfig(c, template)
	if err := errors.Join(tokenErr, err); err != nil {
		return err
	}
	c.files["identity/token"], c.files["identity/ca.crt"] = token, r.rootCA
	c.AdminAddr = addressOf(n.host, adminPortOfNode)
	wrap(c.Process, "prlimit", fmt.Sprint("--nofile=", nodeDescriptors))
	workloads := r.cluster.Path(name + "-workloads.yaml")
	file["workloadsFile"], file["upstream"] = workloads, object{"agentPort": agentPort}
	delete(file, "containerd")
	// The node shares its cgroups, except for memory, and its PID 1 with this machine. No module runs.
	delete(file, "ownCgroup")
	delete(file["modules"].(object), "network")
	if err := errors.Join(
		config.Save(workloads, object{"workloads": []object{web}}, 0o600),
		r.cluster.SaveConfig(name, file),
		r.startContainer(c),
	); err != nil {
		return err
	}
	n.Process, n.stateDir = c.Process, filepath.Join(c.mountedVolume(), "node")
	r.onClose(n.killAll)
	r.nodes = append(r.nodes, n)
	return r.await(ctx, CheckStatus, func(ctx context.Context) error { return checkReady(ctx, n.Process) })
}

// createWorkload creates a pod without a controller, and returns its entry for a node's file.
func (k *controlPlane) createWorkload(ctx context.Context, namespace, name, node string, host *netsim.Host) (object, error) {
	pod := &corev1.Pod{ObjectMeta: metav1.ObjectMeta{Namespace: namespace, Name: name}, Spec: corev1.PodSpec{
		NodeName:   node,
		Containers: []corev1.Container{{Name: "app", Image: "app", Ports: []corev1.ContainerPort{{ContainerPort: filterPort}}}},
	}}
	err := errors.Join(k.createAccount(ctx, namespace, "default"), k.createPod(ctx, pod, host))
	entry := describeWorkload(namespace, name, host)
	entry["kind"] = "Pod"
	maps.Copy(entry["pods"].([]object)[0], object{"name": name, "uid": pod.UID})
	return entry, err
}

// probeLiveness returns an error if the kubelet's probe of c would fail.
func (r *run) probeLiveness(ctx context.Context, c *container, probe *corev1.Probe) error {
	client := &http.Client{Timeout: seconds(probe.TimeoutSeconds), Transport: &http.Transport{
		DisableKeepAlives: true,
		DialContext: func(ctx context.Context, _, address string) (net.Conn, error) {
			return launch.Dial(ctx, r.callers.NS, address)
		},
	}}
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+c.AdminAddr+probe.HTTPGet.Path, nil)
	if err != nil {
		return err
	}
	resp, err := client.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if _, err := io.Copy(io.Discard, resp.Body); err != nil || resp.StatusCode != http.StatusOK {
		return errors.Join(err, errors.New(resp.Status))
	}
	return nil
}
