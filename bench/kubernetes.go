//go:build linux

package bench

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"trivet/internal/sys/netns"
	"trivet/internal/timing/retry"
	"trivet/test/kit/kubetest"
)

// KubernetesOptions configures [Kubernetes].
type KubernetesOptions struct {
	// Exe is the static trivet binary to install.
	Exe string
	// Rounds is the number of intercepts for each kind of login on the idle cluster.
	Rounds int
	// Runs is the number of commands at each delay from which round trips are derived, and
	// the number of filters behind a busy pool.
	Runs int
	// Jobs is the number of "trivet run" commands that start at once. It is 0, or at least 4.
	Jobs int
	// Nodes lists the sizes through which the large cluster grows, in simulated nodes. Without any, that part is skipped.
	Nodes []int
	// Pods is the number of simulated pods, and Changes the writes to them per second.
	Pods, Changes int
	// MaxConnections, if not 0, replaces the chart's limit on connections. The large cluster then goes on
	// with the nodes that get in, and its servers are not killed.
	MaxConnections int
	// Intercepts is the number of intercepts at each size, spread over Time.
	Intercepts int
	Time       time.Duration
	Progress   io.Writer
}

// benchWorkload has a replica on each kubelet, and a developer who may intercept it.
const benchWorkload = `
apiVersion: v1
kind: List
items:
- {apiVersion: v1, kind: Namespace, metadata: {name: bench}}
- {apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}}
- {apiVersion: v1, kind: ConfigMap, metadata: {name: web}, data: {key: value}}
- {apiVersion: v1, kind: Secret, metadata: {name: web}, stringData: {key: value}}
- apiVersion: rbac.authorization.k8s.io/v1
  kind: RoleBinding
  metadata: {name: developer}
  roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: trivet-developer}
  subjects: [{kind: User, name: developer}]
- apiVersion: apps/v1
  kind: Deployment
  metadata: {name: web}
  spec:
    replicas: 2
    selector: {matchLabels: {app: web}}
    template:
      metadata: {labels: {app: web}}
      spec:
        topologySpreadConstraints:
        - {maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: DoNotSchedule, labelSelector: {matchLabels: {app: web}}}
        volumes: [{name: config, configMap: {name: web}}, {name: secret, secret: {secretName: web}}]
        containers:
        - name: app
          image: ` + kubetest.Toolbox + `
          command: [sample]
          ports: [{containerPort: 8080}]
          volumeMounts: [{name: config, mountPath: /etc/web-config}, {name: secret, mountPath: /etc/web-secret}]
          readinessProbe: {httpGet: {port: 8080, path: /healthz}, periodSeconds: 3}
`

type kubernetesBench struct {
	KubernetesOptions
	helmArgs []string
	cluster  *kubetest.Cluster
	res      *Result
	// home and localPort belong to the developer. url is that of the workload's Service.
	home, localPort, url string
}

// Kubernetes measures the time from the start of the CLI to the first intercepted request,
// on an idle cluster and on a large one. It has the requirements of [kubetest.Start].
func Kubernetes(ctx context.Context, o KubernetesOptions) (_ *Result, err error) {
	o.Nodes = slices.DeleteFunc(slices.Sorted(slices.Values(o.Nodes)), func(n int) bool { return n <= 0 })
	if len(o.Nodes) > 0 && (min(o.Pods, o.Changes, o.Intercepts) <= 0 || o.Time <= 0) {
		return nil, errors.New("for the large cluster, pods, changes, intercepts and time must be positive")
	}
	if o.Jobs != 0 && o.Jobs < 4 {
		return nil, errors.New("jobs must be 0, or at least 4")
	}
	var helmArgs []string
	if o.MaxConnections != 0 {
		helmArgs = []string{"--set", fmt.Sprint("server.maxConnections=", o.MaxConnections)}
	}
	b, err := startKubernetes(ctx, o, helmArgs...)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, b.cluster.Close()) }()
	ln, err := netns.Listen(ctx, b.cluster.Net(kubetest.Laptop), "tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	local := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, "laptop") })}
	go func() { _ = local.Serve(ln) }()
	defer local.Close()
	_, b.localPort, _ = net.SplitHostPort(ln.Addr().String())

	if err := runSteps(ctx, b.measureLogins, b.measureRoundTrips, b.measurePool, b.measureJobs, b.measureScale); err != nil {
		return nil, err
	}
	return b.res, nil
}

// startKubernetes starts a cluster, which the caller must close, and installs trivet and benchWorkload.
func startKubernetes(ctx context.Context, o KubernetesOptions, helmArgs ...string) (_ *kubernetesBench, err error) {
	b := &kubernetesBench{KubernetesOptions: o, helmArgs: helmArgs, res: NewResult("kubernetes")}
	fmt.Fprintln(o.Progress, "starting Kubernetes and installing trivet")
	b.cluster, err = kubetest.Start(ctx)
	if err != nil {
		return nil, err
	}
	for _, step := range []func(context.Context) error{b.createDeveloper, b.install} {
		if err := step(ctx); err != nil {
			return nil, errors.Join(err, b.cluster.Close())
		}
	}
	return b, nil
}

func (b *kubernetesBench) createDeveloper(ctx context.Context) error {
	config, err := b.cluster.UserConfig(ctx, "developer", "bench")
	if err != nil {
		return err
	}
	b.home, err = os.MkdirTemp(b.cluster.Dir, "home-")
	if err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(b.home, "kubeconfig"), config, 0o600)
}

func (b *kubernetesBench) install(ctx context.Context) error {
	manifest := strings.NewReader(benchWorkload)
	if _, err := b.cluster.Kubectl(ctx, manifest, "-n", "bench", "apply", "--validate=false", "-f", "-"); err != nil {
		return err
	}
	if err := b.cluster.Install(ctx, b.Exe, b.helmArgs...); err != nil {
		return err
	}
	if _, err := b.cluster.Kubectl(ctx, nil, "-n", "bench", "rollout", "status", "deployment/web", "--timeout=2m"); err != nil {
		return err
	}
	ip, err := b.cluster.Kubectl(ctx, nil, "-n", "bench", "get", "service/web", "-o", "jsonpath={.spec.clusterIP}")
	b.url = "http://" + net.JoinHostPort(ip, "80")
	return err
}

func (b *kubernetesBench) measureLogins(ctx context.Context) error {
	if b.Rounds <= 0 {
		return nil
	}
	cases, samples := []string{"first login", "cached login"}, map[string][]float64{}
	for round := range b.Rounds {
		if err := os.RemoveAll(filepath.Join(b.home, ".cache")); err != nil {
			return err
		}
		for _, name := range cases {
			// The pause lets the nodes release the previous intercept.
			if err := sleep(ctx, time.Second); err != nil {
				return err
			}
			ms, err := b.timeIntercept(ctx)
			if err != nil {
				return fmt.Errorf("%s: %w", name, err)
			}
			samples[name] = append(samples[name], ms)
			fmt.Fprintf(b.Progress, "round %d of %d, %s: %.0f ms\n", round+1, b.Rounds, name, ms)
		}
	}
	for _, name := range cases {
		median := b.res.Add(name, "command to first request", "ms", samples[name]).Median
		b.addLimit(name+": command to first request, median ms", median, 500)
	}
	return nil
}

func (b *kubernetesBench) addLimit(name string, got, limit float64) {
	b.res.Targets = append(b.res.Targets, Target{Name: name, Want: fmt.Sprint("< ", limit), Got: got, Met: got < limit})
}

func (b *kubernetesBench) developerEnv() []string {
	return []string{"HOME=" + b.home, "KUBECONFIG=" + filepath.Join(b.home, "kubeconfig")}
}

// command returns a CLI command of the developer. Start it in the laptop's network.
func (b *kubernetesBench) command(ctx context.Context, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, b.cluster.Binary(), args...)
	cmd.Env = b.developerEnv()
	cmd.Cancel, cmd.WaitDelay = func() error { return cmd.Process.Signal(os.Interrupt) }, 30*time.Second
	cmd.Stderr = b.Progress
	return cmd
}

// timeIntercept returns the milliseconds from the start of the command until the intercept
// is active on both nodes and a request has been answered through it.
func (b *kubernetesBench) timeIntercept(ctx context.Context) (float64, error) {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	start, stop, err := b.startIntercept(ctx)
	if err != nil {
		return 0, err
	}
	defer stop()
	err = b.checkResponse(ctx, "laptop")
	return time.Since(start).Seconds() * 1000, err
}

// startIntercept waits for the application to answer, and returns once a command that was started
// after that has an active intercept.
func (b *kubernetesBench) startIntercept(ctx context.Context) (start time.Time, stop func(), err error) {
	for backoff := new(retry.Backoff); b.checkResponse(ctx, "app") != nil; {
		if err := backoff.Wait(ctx); err != nil {
			return start, nil, fmt.Errorf("wait for the application: %w", err)
		}
	}
	ctx, cancel := context.WithCancel(ctx)
	cmd := b.command(ctx, "intercept", "web", "--all", "-p", b.localPort, "-o", "jsonl")
	stop = func() { cancel(); _ = cmd.Wait() }
	out, err := cmd.StdoutPipe()
	start = time.Now()
	if err == nil {
		err = b.cluster.Net(kubetest.Laptop).Do(cmd.Start)
	}
	var event struct{ Event string }
	for events := json.NewDecoder(out); err == nil && event.Event != "active"; {
		err = events.Decode(&event)
	}
	if err != nil {
		stop()
		return start, nil, fmt.Errorf("wait for the intercept: %w", err)
	}
	return start, stop, nil
}

func (b *kubernetesBench) checkResponse(ctx context.Context, want string) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, b.url, nil)
	if err != nil {
		return err
	}
	resp, err := (&http.Transport{DialContext: b.cluster.Dialer(kubetest.Node1), DisableKeepAlives: true}).RoundTrip(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	got, err := io.ReadAll(resp.Body)
	if err == nil && string(got) != want {
		err = fmt.Errorf("response from %q, want %q", got, want)
	}
	return err
}

// query runs a CLI command as the administrator and decodes its output into v.
func (b *kubernetesBench) query(ctx context.Context, v any, args ...string) error {
	var out bytes.Buffer
	cmd := b.command(ctx, append(args, "--kubeconfig", b.cluster.AdminConfig(), "-o", "json", "--timeout", "1m")...)
	cmd.Stdout = &out
	err := b.cluster.Net(kubetest.Laptop).Do(cmd.Run)
	// These commands exit with 1 if anything is unhealthy.
	onlyUnhealthy := (args[0] == "status" || args[0] == "doctor") && cmd.ProcessState.ExitCode() == 1 && out.Len() > 0
	if err != nil && !onlyUnhealthy {
		return fmt.Errorf("trivet %s: %w", strings.Join(args, " "), err)
	}
	return json.Unmarshal(out.Bytes(), v)
}
