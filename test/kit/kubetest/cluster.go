//go:build linux

package kubetest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/prometheus/procfs"
	"k8s.io/client-go/tools/clientcmd"

	"trivet/internal/kube/kubeapi"
	"trivet/internal/sys/netns"
)

// The hosts of a cluster.
const (
	Control = "control"
	Laptop  = "laptop"
	Node1   = "node-1"
	Node2   = "node-2"
)

// Nodes lists the hosts that run a kubelet.
var Nodes = []string{Node1, Node2}

// reuseEnv names the environment variable that holds the directory of a running cluster.
const reuseEnv = "TRIVET_KUBE"

// ErrUnsupported means that this machine lacks a program or a privilege.
var ErrUnsupported = errors.New("cannot run Kubernetes")

// A Cluster is a running Kubernetes cluster. It is safe for concurrent use.
type Cluster struct {
	// Dir holds the cluster's files. The logs of its components are in Dir/log.
	Dir string
	// Domain is the cluster's DNS domain, without a final dot.
	Domain string
	// Admin has all permissions.
	Admin *kubeapi.Client

	source string // the root of trivet's source tree
	nets   map[string]*netns.Handle
	stop   func() error
}

// Start starts a cluster, or opens the one that $TRIVET_KUBE names. The working
// directory must be in trivet's source tree. The caller must call Close.
func Start(ctx context.Context) (_ *Cluster, err error) {
	source, err := findSource(ctx)
	if err != nil {
		return nil, err
	}
	c := &Cluster{Dir: os.Getenv(reuseEnv), source: source, nets: map[string]*netns.Handle{}}
	if out, err := c.script(ctx, "check").CombinedOutput(); err != nil {
		return nil, fmt.Errorf("%w: %s", ErrUnsupported, bytes.TrimSpace(out))
	}
	defer func() {
		if err != nil {
			err = errors.Join(err, c.Close())
		}
	}()
	if c.Dir == "" {
		if err := c.boot(ctx); err != nil {
			return nil, err
		}
	}
	for _, host := range append([]string{Control, Laptop}, Nodes...) {
		pid, err := os.ReadFile(filepath.Join(c.Dir, host, "pid"))
		if err != nil {
			return nil, err
		}
		ns, err := netns.Open(fmt.Sprintf("/proc/%s/ns/net", bytes.TrimSpace(pid)))
		if err != nil {
			return nil, err
		}
		c.nets[host] = ns
	}
	domain, err := os.ReadFile(filepath.Join(c.Dir, "domain"))
	if err != nil {
		return nil, err
	}
	c.Domain = string(bytes.TrimSpace(domain))
	config, err := clientcmd.BuildConfigFromFlags("", c.AdminConfig())
	if err != nil {
		return nil, err
	}
	config.Dial, config.Proxy = c.Dialer(Control), http.ProxyURL(nil)
	c.Admin, err = kubeapi.NewClient(config)
	if err != nil {
		return nil, err
	}
	return c, c.loadToolbox(ctx)
}

func (c *Cluster) boot(ctx context.Context) error {
	c.Dir = filepath.Join(os.TempDir(), fmt.Sprint("trivet-kube-", os.Getpid()))
	// The guard stops the cluster when its input closes, even if this process is killed.
	guard := exec.Command("sh", append([]string{"-c", `read _; exec "$@"`, "guard"}, c.script(ctx, "down").Args...)...)
	guard.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	input, err := guard.StdinPipe()
	if err != nil {
		return err
	}
	if err := guard.Start(); err != nil {
		return err
	}
	c.stop = func() error { return errors.Join(input.Close(), guard.Wait()) }
	_, err = output(c.script(ctx, "up"))
	return err
}

// Close stops the cluster, unless it was running before Start.
func (c *Cluster) Close() error {
	var errs []error
	for _, ns := range c.nets {
		errs = append(errs, ns.Close())
	}
	if c.stop != nil {
		errs = append(errs, c.stop())
	}
	return errors.Join(errs...)
}

func (c *Cluster) script(ctx context.Context, verb string, args ...string) *exec.Cmd {
	return c.scriptNamed(ctx, "cluster.sh", verb, args...)
}

func (c *Cluster) scriptNamed(ctx context.Context, name, verb string, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, "bash", append([]string{filepath.Join(c.source, "test/kit/kubetest", name), verb, c.Dir}, args...)...)
	cmd.WaitDelay = 5 * time.Second
	return cmd
}

// output runs cmd and returns its standard output. An error includes standard error.
func output(cmd *exec.Cmd) (string, error) {
	var stderr strings.Builder
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		err = fmt.Errorf("%s: %w\n%s%s", strings.Join(cmd.Args, " "), err, out, stderr.String())
	}
	return string(out), err
}

// Command returns a command that runs on host as root, with the administrator's kubeconfig.
func (c *Cluster) Command(ctx context.Context, host string, args ...string) *exec.Cmd {
	return c.script(ctx, "exec", append([]string{host}, args...)...)
}

// Run runs a [Cluster.Command] and returns its standard output.
func (c *Cluster) Run(ctx context.Context, host string, args ...string) (string, error) {
	return output(c.Command(ctx, host, args...))
}

// Kubectl runs kubectl as the administrator. stdin may be nil.
func (c *Cluster) Kubectl(ctx context.Context, stdin io.Reader, args ...string) (string, error) {
	cmd := c.Command(ctx, Laptop, append([]string{"kubectl"}, args...)...)
	cmd.Stdin = stdin
	return output(cmd)
}

// Net returns the network namespace of host. The cluster owns it.
func (c *Cluster) Net(host string) *netns.Handle { return c.nets[host] }

// Dialer returns a function that connects from host to an IP address.
func (c *Cluster) Dialer(host string) func(ctx context.Context, network, address string) (net.Conn, error) {
	return func(ctx context.Context, network, address string) (net.Conn, error) {
		return netns.Dial(ctx, c.nets[host], network, address, nil)
	}
}

// FindProcesses returns the processes of host whose command line satisfies match. Those of
// a node include its containers. The IDs are those of this machine.
func (c *Cluster) FindProcesses(host string, match func(args []string) bool) (pids []int, _ error) {
	prefixes, prefixesErr := os.ReadFile(filepath.Join(c.Dir, "cgroups"))
	procs, procsErr := procfs.AllProcs()
	if err := errors.Join(prefixesErr, procsErr); err != nil {
		return nil, err
	}
	cgroup := filepath.Base(strings.TrimSpace(string(prefixes))) + "-" + host + "/"
	for _, p := range procs {
		// Either read fails if the process has exited.
		args, _ := p.CmdLine()
		cgroups, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cgroup", p.PID))
		if len(args) > 0 && strings.Contains(string(cgroups), cgroup) && match(args) {
			pids = append(pids, p.PID)
		}
	}
	return pids, nil
}

// AdminConfig returns the path of the administrator's kubeconfig.
func (c *Cluster) AdminConfig() string { return filepath.Join(c.Dir, "admin.conf") }

// UserConfig returns a kubeconfig that authenticates a user by client certificate.
func (c *Cluster) UserConfig(ctx context.Context, name, namespace string, groups ...string) ([]byte, error) {
	out, err := output(c.script(ctx, "user", append([]string{name}, groups...)...))
	if err != nil {
		return nil, err
	}
	config, err := clientcmd.Load([]byte(out))
	if err != nil {
		return nil, err
	}
	config.Contexts[config.CurrentContext].Namespace = namespace
	return clientcmd.Write(*config)
}

// Signal sends sig to a component of the control plane, such as "kube-apiserver".
func (c *Cluster) Signal(component string, sig syscall.Signal) error {
	pid, _, err := c.findComponent(component)
	if err != nil {
		return err
	}
	return syscall.Kill(pid, sig)
}

// RaiseCPUWeight gives each of the cluster's hosts a hundred times the usual share of contended CPUs.
func (c *Cluster) RaiseCPUWeight() error {
	prefixes, err := os.ReadFile(filepath.Join(c.Dir, "cgroups"))
	if err != nil {
		return err
	}
	for prefix := range strings.FieldsSeq(string(prefixes)) {
		// Version 1 and version 2 of cgroups. Other hierarchies have neither file.
		for file, weight := range map[string]string{"cpu.shares": "102400", "cpu.weight": "10000"} {
			paths, _ := filepath.Glob(prefix + "-*/" + file) // the pattern is valid
			for _, path := range paths {
				err = errors.Join(err, os.WriteFile(path, []byte(weight), 0))
			}
		}
	}
	return err
}

// Restart kills a component of the control plane and starts it again. It does not wait
// until the component is ready.
func (c *Cluster) Restart(ctx context.Context, component string) error {
	pid, args, err := c.findComponent(component)
	if err != nil {
		return err
	}
	// The process holds its port until the last thread has finished exiting.
	const script = `kill -KILL "$1"; while grep -qsE '^State:.[^Z]|^Threads:.([2-9]|1[0-9])' "/proc/$1/status"; do sleep 0.05; done
		shift; cd /; setsid --fork "$@" >>"$0" 2>&1`
	log := filepath.Join(c.Dir, "log", Control+"-"+component+".log")
	_, err = c.Run(ctx, Control, append([]string{"sh", "-c", script, log, fmt.Sprint(pid)}, args...)...)
	return err
}

func (c *Cluster) findComponent(component string) (pid int, args []string, err error) {
	procs, err := procfs.AllProcs()
	if err != nil {
		return 0, nil, err
	}
	for _, p := range procs {
		args, err := p.CmdLine()
		if err == nil && len(args) > 0 && args[0] == component && strings.Contains(strings.Join(args, " "), c.Dir+"/") {
			return p.PID, args, nil
		}
	}
	return 0, nil, fmt.Errorf("%s is not running", component)
}
