//go:build linux

package devenv

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/netip"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"trivet/client"
	"trivet/cluster"
	"trivet/dev/launch"
	"trivet/internal/auth/provision"
	"trivet/internal/config"
	"trivet/internal/devdir"
	"trivet/internal/feature"
	"trivet/internal/module/modpolicy"
	"trivet/internal/sys/cgroup"
	"trivet/node"
	"trivet/node/debug"
	"trivet/node/supervisor"
	"trivet/node/support"
	"trivet/node/traffic/steal"
	"trivet/node/traffic/steal/sklookup"
	"trivet/node/workload/containerd"
)

// Names and settings of the development environment.
const (
	// ClusterName is the cluster name in the environment's certificates.
	ClusterName = launch.ClusterName
	// SampleNamespace and SampleName name the sample workload, SamplePort its
	// port.
	SampleNamespace = "default"
	SampleName      = "sample"
	SamplePort      = "http"
	samplePort      = 8080
)

// Options configures an [Env].
type Options struct {
	// Dir holds all files and is created if necessary. A stopped environment can be
	// restarted from the same directory.
	Dir string
	// Temporary says that the environment is not restarted, so a [Root] keeps no state for it.
	Temporary bool
	// Servers is 1, 3 or 5; Nodes is 0 or 1.
	Servers, Nodes int
	// Shop runs the services of package sample under load, instead of the idle sample.
	Shop bool
	// Programs and Containers, if either is set, select the user's own workloads instead.
	Programs   []Program
	Containers *containerd.Settings
	// Modules lets the node run modules. With a Root, those that are not built in need its signature.
	Modules bool
	// AllowPrivileged lets it run privileged ones too.
	AllowPrivileged bool
	// WorkloadsOnly keeps the node from recording the other programs on this machine.
	WorkloadsOnly bool
	// Rootless makes the node proxy a plain listener, even if it could steal connections.
	Rootless bool
	// Operator gives the "dev" context the operator role instead of the client role.
	Operator bool
	// Upstream, if not empty, opens a plaintext loopback listener on each server for
	// upstream Telepresence peers, restricted to these namespaces.
	Upstream []string
	// APIPort, if not 0, enables the API for applications.
	APIPort uint16
	// Root, if set, runs the node and the sample. It ends with the environment.
	Root *Root `json:"-"`
	// Exe is the trivet binary. The default is the running executable.
	Exe string
	// Progress, if not nil, is called after each startup step, and with later news about
	// programs and files. Calls may be concurrent.
	Progress func(format string, args ...any) `json:"-"`
}

// probeSteal returns the reason why the node cannot use sk_lookup, or nil.
func (o Options) probeSteal() error {
	if o.Rootless {
		return errors.New("the rootless mode was requested")
	}
	return support.Explain(feature.Intercepts, sklookup.Probe())
}

// NodeInfo says what the node can do.
type NodeInfo struct {
	// HasRoot is set if the node runs as root, and CanTrace if it may use ftrace.
	HasRoot, CanTrace bool
	// StealBackend is the node's steal backend. If it is not sk_lookup, StealReason
	// explains why.
	StealBackend, StealReason string
	// ModulesReason, if not empty, explains why modules cannot run although
	// Options.Modules is set.
	ModulesReason string
	// URLs holds the sample's URLs, IPv4 first, or the URL of the shop's frontend. With
	// Options.Programs, it holds that of each one's proxy port, if the node needs those.
	URLs []string
}

// An Env is a running environment.
type Env struct {
	launch.Cluster
	// Servers are the server processes, starting with server-1. Addresses are their
	// API addresses.
	Servers   []*launch.Process
	Addresses []string
	// UpstreamAddresses are the addresses of the servers' plaintext listeners.
	UpstreamAddresses []string
	// Node and Sample are nil without a node, and with Options.Root. Sample is also nil with other workloads.
	Node, Sample *launch.Process
	// ContextFile is the CLI configuration file, with the contexts "dev" and
	// "dev-operator".
	ContextFile string
	NodeInfo

	root *Root
	// user is set in the process of a [Root], which has an Env for the node and the sample.
	user      *owner
	emptyNode *launch.Process
	net       *network
	shop      shop
	programs  []*program
	progress  func(format string, args ...any)
	// ownPrograms is as in [client.Context].
	ownPrograms bool
}

// Start starts an environment and waits until it is ready. On error, no process is
// left running.
func Start(ctx context.Context, o Options) (*Env, error) {
	e, err := newEnv(o)
	if err != nil {
		return nil, err
	}
	e.root, e.progress = o.Root, o.Progress
	if e.progress == nil {
		e.progress = func(string, ...any) {}
	}
	if err := e.start(ctx, o); err != nil {
		return nil, errors.Join(err, e.Close())
	}
	return e, nil
}

func newEnv(o Options) (*Env, error) {
	dir, err := filepath.Abs(o.Dir)
	if err != nil {
		return nil, fmt.Errorf("resolve environment directory: %w", err)
	}
	exe := o.Exe
	if exe == "" {
		if exe, err = os.Executable(); err != nil {
			return nil, fmt.Errorf("locate trivet executable: %w", err)
		}
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, fmt.Errorf("create environment directory: %w", err)
	}
	defaults := cluster.ConfigFile{AllowWithoutPolicies: true, Modules: cluster.ModulesConfig{AllowUnsigned: true}}
	return &Env{Cluster: launch.Cluster{Exe: exe, Dir: dir, Defaults: defaults}, ContextFile: filepath.Join(dir, devdir.ContextFile)}, nil
}

func (e *Env) start(ctx context.Context, o Options) error {
	e.removeLeftovers()
	var configs []string
	for i := range o.Servers {
		configs = append(configs, e.ConfigPath(launch.ServerName(i)))
	}
	if err := e.Generate(func() error { return e.configureServers(o) }, configs...); err != nil {
		return err
	}
	e.ownPrograms = o.Containers != nil || len(o.Programs) > 0
	if err := e.writeContext(o.Operator); err != nil {
		return err
	}
	for _, p := range e.Servers {
		if err := p.Start(); err != nil {
			return err
		}
	}
	if err := e.WaitAllReady(ctx); err != nil {
		return err
	}
	e.progress("leader elected (servers: %d)", len(e.Servers))
	if o.Nodes == 0 {
		return nil
	}
	if _, err := e.Issue(provision.NodesDir, NodeName); err != nil {
		return err
	}
	if e.root != nil {
		return e.startRoot(ctx, o)
	}
	return e.startNodeAndWorkloads(ctx, o)
}

// startNodeAndWorkloads starts the part that needs privileges.
func (e *Env) startNodeAndWorkloads(ctx context.Context, o Options) error {
	e.HasRoot, e.CanTrace = os.Geteuid() == 0, canTrace()
	e.StealBackend = steal.NameSkLookup
	if err := o.probeSteal(); err != nil {
		e.StealBackend, e.StealReason = steal.NameProxy, err.Error()
	}
	if err := e.startWorkloads(ctx, o); err != nil {
		return err
	}
	if err := e.startNode(ctx, o); err != nil {
		return err
	}
	e.progress("node connected (intercepts use %s)", e.StealBackend)
	return nil
}

func (e *Env) startWorkloads(ctx context.Context, o Options) error {
	start := e.startSample
	switch {
	case o.Containers != nil && e.StealReason != "":
		return fmt.Errorf("this machine does not let trivet intercept containers: %s", e.StealReason)
	case o.Containers != nil || len(o.Programs) > 0:
		return e.findPrograms(o.Programs)
	case o.Shop:
		start = e.startShop
	}
	if err := start(ctx); err != nil {
		return err
	}
	e.progress("sample application listening on %s", strings.Join(e.URLs, " and "))
	return nil
}

// UserName returns the name of the client identity that [Start] creates.
func UserName() string {
	u, err := user.Current()
	if err != nil {
		return "developer"
	}
	name := strings.Map(func(r rune) rune {
		if (r >= 'a' && r <= 'z') || (r >= 'A' && r <= 'Z') || (r >= '0' && r <= '9') || r == '-' {
			return r
		}
		return -1
	}, u.Username)
	return cmp.Or(name, "developer")
}

// NodeName is the name of the node that has the workloads.
const NodeName = "node-1"

// configureServers writes the credentials and configuration files of the servers.
func (e *Env) configureServers(o Options) error {
	upstreamAddrs, err := launch.FreeAddrs(o.Servers)
	if err != nil {
		return err
	}
	_, err = e.NewServers(o.Servers, func(i int, s *launch.Server) error {
		// A server from an earlier run keeps its address, which is part of the Raft state.
		switch old, err := config.Load[cluster.ConfigFile](e.ConfigPath(s.Name)); {
		case err == nil:
			s.Config, s.AdminAddr = *old, old.Admin
		case !errors.Is(err, os.ErrNotExist):
			return err
		}
		s.Config.ApplicationAPI.Port = cmp.Or(o.APIPort, s.Config.ApplicationAPI.Port)
		upstream := &s.Config.Upstream
		if upstream.Listen == "" && len(o.Upstream) > 0 {
			*upstream = cluster.Upstream{Listen: upstreamAddrs[i], Clients: true, Agents: true, Namespaces: o.Upstream}
		}
		if upstream.Listen != "" {
			e.UpstreamAddresses = append(e.UpstreamAddresses, upstream.Listen)
		}
		e.Servers, e.Addresses = append(e.Servers, s.Process), append(e.Addresses, s.Config.Advertise)
		return nil
	})
	return err
}

func (e *Env) writeContext(operator bool) error {
	userDir, userErr := e.Issue(provision.ClientsDir, UserName())
	operatorDir, operatorErr := e.Issue(provision.OperatorDir, UserName())
	if err := cmp.Or(userErr, operatorErr); err != nil {
		return err
	}
	if operator {
		userDir = operatorDir
	}
	file := client.NewFile(e.ContextFile)
	file.Put(e.newContext("dev", userDir))
	file.Put(e.newContext("dev-operator", operatorDir))
	return e.Generate(file.Save, e.ContextFile)
}

// SetNamespace changes the namespace that commands use by default.
func (e *Env) SetNamespace(namespace string) error {
	file, err := client.LoadFile(e.ContextFile)
	if err != nil {
		return err
	}
	for i, c := range file.Contexts {
		if slices.Equal(c.Servers, e.Addresses) { // the user may have logged in to other clusters
			file.Contexts[i].Namespace = namespace
		}
	}
	return e.Generate(file.Save, e.ContextFile)
}

func (e *Env) newContext(name, credentials string) client.Context {
	return client.Context{
		Name: name, Servers: e.Addresses, Credentials: credentials, Namespace: SampleNamespace, OwnPrograms: e.ownPrograms,
	}
}

// WaitAllReady waits until every server is in contact with a leader.
func (e *Env) WaitAllReady(ctx context.Context) error {
	for _, p := range e.Servers {
		if err := p.WaitReady(ctx); err != nil {
			return err
		}
	}
	return nil
}

// WaitReady waits until Servers[i] is in contact with a leader.
func (e *Env) WaitReady(ctx context.Context, i int) error {
	return e.Servers[i].WaitReady(ctx)
}

// startSample writes the workloads file and starts the sample, in its own network
// namespace if possible.
func (e *Env) startSample(ctx context.Context) error {
	if e.StealBackend == steal.NameSkLookup {
		var err error
		e.net, err = newNetwork(e.Dir)
		if err != nil {
			return err
		}
	}
	pod := podEntry{Name: "sample-0"}
	port := portEntry{Name: SamplePort, Port: samplePort}
	args := []string{"sample"}
	if e.net != nil {
		pod.Netns, pod.IP = e.net.path, e.net.pod4.String()
		args = append(args, "--netns", e.net.path, "--cgroup", e.net.name, "--listen", ":"+strconv.Itoa(samplePort))
		for _, ip := range []netip.Addr{e.net.pod4, e.net.pod6} {
			e.URLs = append(e.URLs, "http://"+netip.AddrPortFrom(ip, samplePort).String()+"/")
		}
	} else {
		addrs, err := launch.FreeAddrs(2)
		if err != nil {
			return err
		}
		pod.HostNetwork, pod.IP = true, "127.0.0.1"
		port.Listen, port.App = addrs[0], addrs[1]
		args = append(args, "--listen", addrs[1])
		e.URLs = []string{"http://" + addrs[0] + "/"}
	}
	e.Sample = e.NewProcess("sample", args...)
	e.Sample.ClearEnv = true // intercepts export its environment
	if err := e.Sample.Start(); err != nil {
		return err
	}
	pod.Containers = []containerEntry{{
		Name:  "app",
		PID:   e.Sample.PID(),
		Env:   map[string]string{"SAMPLE_GREETING": "hello from the sample"},
		Ports: []portEntry{port},
	}}
	entry := workloadEntry{Namespace: SampleNamespace, Name: SampleName, Kind: "Deployment", Pods: []podEntry{pod}}
	if err := e.saveWorkloads([]workloadEntry{entry}); err != nil {
		return err
	}
	if e.net == nil {
		return e.Sample.WaitHTTP(ctx, "http://"+port.App+"/")
	}
	if err := e.Sample.WaitHTTP(ctx, e.URLs[0]); err != nil {
		return err
	}
	// Every intercept would warn about a connection that is left open.
	hc := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	if resp, err := hc.Get(e.URLs[1]); err == nil {
		return resp.Body.Close()
	}
	e.URLs = e.URLs[:1] // IPv6 is unavailable
	return nil
}

func (e *Env) startNode(ctx context.Context, o Options) error {
	addrs, err := launch.FreeAddrs(1)
	if err != nil {
		return err
	}
	if o.Modules {
		if err := probeModules(); err != nil {
			e.ModulesReason = err.Error()
		}
	}
	conf := e.newNodeConfig(NodeName, addrs[0], e.ConfigPath("workloads"))
	conf.Containerd = o.Containers
	if e.HasRoot && len(o.Programs) > 0 && !o.Rootless {
		conf.Steal = supervisor.StealAuto // root expects intercepts on the programs' own ports, so doctor must report a fallback
	}
	conf.Debug = debug.Settings{Enabled: true, AllowOperators: true}
	conf.Modules = node.ModulesConfig{
		Enabled:       o.Modules,
		WorkloadsOnly: o.WorkloadsOnly,
		Limits:        modpolicy.Limits{AllowPrivileged: o.AllowPrivileged},
	}
	e.trustModules(&conf.Modules)
	if err := e.generateConfig(NodeName, conf); err != nil {
		return err
	}
	e.Node = e.NewProcess(NodeName, "node", "--config", e.ConfigPath(NodeName))
	e.Node.AdminAddr = addrs[0]
	if err := e.Node.Start(); err != nil {
		return err
	}
	return e.Node.WaitReady(ctx)
}

// newNodeConfig returns the settings that all nodes of the environment need. admin is the address for the
// node's health checks.
func (e *Env) newNodeConfig(name, admin, workloadsPath string) *node.Config {
	conf := &node.Config{
		Name:          name,
		Servers:       e.Addresses,
		Credentials:   e.Path(provision.NodesDir, name),
		StateDir:      e.Path(name),
		WorkloadsFile: workloadsPath,
	}
	conf.SetDefaults() // an empty value in the file would override its default
	conf.Listen = "127.0.0.1:0"
	conf.Admin = admin
	conf.Steal = e.StealBackend
	return conf
}

// Command returns an unstarted CLI command for the environment, which gets SIGINT when ctx
// is done. It omits the user's TRIVET_* variables and trivet.yaml, which could select a real
// cluster.
func (e *Env) Command(ctx context.Context, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, e.Exe, args...)
	cmd.Dir = "/"
	cmd.Env = slices.DeleteFunc(os.Environ(), func(v string) bool { return strings.HasPrefix(v, "TRIVET_") })
	// ctx decides how long to wait, because the machine may be slow.
	cmd.Env = append(cmd.Env, "TRIVET_CONFIG="+e.ContextFile, "TRIVET_TIMEOUT=1h")
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return cmd.Process.Signal(os.Interrupt) }
	cmd.WaitDelay = launch.StopTimeout
	return cmd
}

// Close stops all processes, starting with the node, and removes the sample's
// network.
func (e *Env) Close() error {
	var errs []error
	stop := func(p *launch.Process) {
		if p != nil {
			errs = append(errs, p.Stop())
		}
	}
	if e.root != nil {
		errs = append(errs, e.root.stop())
	}
	stop(e.emptyNode)
	stop(e.Node)
	stop(e.Sample)
	errs = append(errs, e.shop.close(), launch.StopAll(e.Servers))
	if e.net != nil {
		// Best effort: the sample may have failed to create the cgroup, and an empty
		// one is harmless.
		_ = cgroup.Remove(e.net.name)
		errs = append(errs, e.net.Close())
	}
	return errors.Join(errs...)
}

// Procs returns all processes of the environment.
func (e *Env) Procs() []*launch.Process {
	out := slices.Clone(e.Servers)
	for _, p := range []*launch.Process{e.Node, e.Sample} {
		if p != nil {
			out = append(out, p)
		}
	}
	for _, p := range e.shop.pods {
		out = append(out, p.Process)
	}
	return out
}
