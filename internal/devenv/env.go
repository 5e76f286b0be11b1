package devenv

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/netip"
	"os"
	"os/user"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"trivet/client"
	"trivet/internal/cgroup"
	"trivet/internal/config"
	"trivet/internal/launch"
	"trivet/internal/provision"
	"trivet/node"
	"trivet/node/debug"
	"trivet/node/traffic/steal"
)

const (
	// ClusterName is the name in the identities of an environment.
	ClusterName = "dev"
	// SampleNamespace and SampleName name the sample workload, SamplePort its
	// port.
	SampleNamespace = "default"
	SampleName      = "sample"
	SamplePort      = "http"
	samplePort      = 8080
	leafTTL         = 365 * 24 * time.Hour
	readyPoll       = 20 * time.Millisecond
)

// Options of an environment.
type Options struct {
	// Dir holds everything; made if missing. An environment that was stopped
	// can be started again in the same directory.
	Dir string
	// Servers is 1, 3 or 5; Nodes is 0 or 1.
	Servers, Nodes int
	// Modules has the node run modules, whoever has signed them.
	Modules bool
	// Operator has the context "dev" use the operator's identity, so that one person can do
	// everything.
	Operator bool
	// Compat, if not empty, has each server serve published peers without
	// certificates on loopback, confined to these namespaces.
	Compat []string
	// Exe is the trivet binary; empty means this one.
	Exe string
	// Progress is told of each step, may be nil.
	Progress func(format string, args ...any)
}

// Env is a running environment. Its fields do not change after Start.
type Env struct {
	Dir string
	// Servers are the server processes, server-1 first; Addresses their main
	// ports.
	Servers   []*launch.Process
	Addresses []string
	// CompatAddresses are where servers serve peers without certificates.
	CompatAddresses []string
	// Node and Sample are nil without a node.
	Node, Sample *launch.Process
	// ContextFile has the contexts "dev" (the user's client identity) and
	// "dev-operator".
	ContextFile string
	// StealBackend is what the node uses, StealReason why it is not
	// sk_lookup.
	StealBackend, StealReason string
	// ModulesReason is why the kernel runs no modules; empty: it does, or nobody asked.
	ModulesReason string
	// URLs reach the sample as a visitor does, IPv4 first.
	URLs []string
	// TrafficPIDFile holds the process id of the node's traffic process.
	TrafficPIDFile string

	exe string
	net *network
}

// Start starts an environment and returns once all of it answers. On error
// nothing is left running.
func Start(ctx context.Context, o Options) (*Env, error) {
	e, err := prepare(o)
	if err != nil {
		return nil, err
	}
	say := o.Progress
	if say == nil {
		say = func(string, ...any) {}
	}
	if err := e.start(ctx, o, say); err != nil {
		return nil, errors.Join(err, e.Close())
	}
	return e, nil
}

func prepare(o Options) (*Env, error) {
	dir, err := filepath.Abs(o.Dir)
	if err != nil {
		return nil, fmt.Errorf("directory of the environment: %w", err)
	}
	exe := o.Exe
	if exe == "" {
		if exe, err = os.Executable(); err != nil {
			return nil, fmt.Errorf("find this program: %w", err)
		}
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, fmt.Errorf("make the environment's directory: %w", err)
	}
	return &Env{Dir: dir, exe: exe, ContextFile: filepath.Join(dir, "context.yaml")}, nil
}

func (e *Env) start(ctx context.Context, o Options, say func(string, ...any)) error {
	if err := e.identities(o); err != nil {
		return err
	}
	if err := e.configureServers(o.Servers, o.Compat); err != nil {
		return err
	}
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
	say("%d servers are up, a leader is elected", len(e.Servers))
	if o.Nodes == 0 {
		return nil
	}
	if err := e.startSample(ctx); err != nil {
		return err
	}
	say("the sample answers on %s", strings.Join(e.URLs, " and "))
	if err := e.startNode(ctx, o.Modules); err != nil {
		return err
	}
	say("the node is connected (steal backend: %s)", e.StealBackend)
	return nil
}

func (e *Env) proc(name string, args ...string) *launch.Process {
	return &launch.Process{Name: name, LogFile: filepath.Join(e.Dir, name+".log"), Path: e.exe, Args: args}
}

// UserName is the name of the client identity that Start makes.
func UserName() string {
	u, err := user.Current()
	if err != nil {
		return "developer"
	}
	name := strings.Map(func(r rune) rune {
		if r >= 'a' && r <= 'z' || r >= 'A' && r <= 'Z' || r >= '0' && r <= '9' || r == '-' {
			return r
		}
		return -1
	}, u.Username)
	if name == "" {
		return "developer"
	}
	return name
}

func (e *Env) identities(o Options) error {
	want := provision.Options{Dir: e.Dir, Cluster: ClusterName, TTL: leafTTL}
	add := func(list *[]string, dir, name string) {
		if _, err := os.Stat(filepath.Join(e.Dir, dir, name)); err != nil {
			*list = append(*list, name)
		}
	}
	for i := range o.Servers {
		add(&want.Servers, provision.ServersDir, launch.ServerName(i))
	}
	if o.Nodes > 0 {
		add(&want.Nodes, provision.NodesDir, nodeName)
	}
	add(&want.Clients, provision.ClientsDir, UserName())
	add(&want.Operators, provision.OperatorDir, UserName())
	_, err := provision.Init(want, time.Now())
	return err
}

const nodeName = "node-1"

// nodeConfig is the subset of the node configuration file that an environment sets.
type nodeConfig struct {
	Name          string   `json:"name"`
	Servers       []string `json:"servers"`
	Bundle        string   `json:"bundle"`
	StateDir      string   `json:"stateDir"`
	WorkloadsFile string   `json:"workloadsFile"`
	Listen        string   `json:"listen"`
	Admin         string   `json:"admin"`
	Steal         string   `json:"steal"`

	Debug   debug.Settings     `json:"debug"`
	Modules node.ModulesConfig `json:"modules,omitzero"`
}

// configureServers writes the configuration files of n servers. Servers from an
// earlier run keep their addresses, which are recorded in the Raft state.
func (e *Env) configureServers(n int, compatNamespaces []string) error {
	addrs, err := launch.FreeAddrs(3 * n)
	if err != nil {
		return err
	}
	cfgs := make([]launch.ServerConfig, n)
	for i := range cfgs {
		listen, admin, compat := addrs[3*i], addrs[3*i+1], addrs[3*i+2]
		cfg := e.serverConfig(launch.ServerName(i), listen, admin)
		if old, err := config.Load[launch.ServerConfig](launch.ConfigPath(e.Dir, cfg.Name)); err == nil {
			cfg = *old
		}
		if cfg.Compat.Listen == "" && len(compatNamespaces) > 0 {
			cfg.Compat = launch.CompatConfig{Listen: compat, Clients: true, Agents: true, Namespaces: compatNamespaces}
		}
		if cfg.Compat.Listen != "" {
			e.CompatAddresses = append(e.CompatAddresses, cfg.Compat.Listen)
		}
		e.Addresses = append(e.Addresses, cfg.Advertise)
		cfgs[i] = cfg
	}
	e.Servers, err = launch.NewCluster(e.exe, e.Dir, cfgs)
	return err
}

func (e *Env) serverConfig(name, listen, admin string) launch.ServerConfig {
	return launch.ServerConfig{
		Name:      name,
		DataDir:   e.DataDir(name),
		Bundle:    filepath.Join(e.Dir, provision.ServersDir, name),
		Listen:    listen,
		Advertise: listen,
		Admin:     admin,
		Modules:   launch.ModulesConfig{AllowUnsigned: true},
	}
}

func (e *Env) writeContext(operator bool) error {
	file := client.NewFile(e.ContextFile)
	user := provision.ClientsDir
	if operator {
		user = provision.OperatorDir
	}
	for _, c := range []struct{ name, dir string }{{"dev", user}, {"dev-operator", provision.OperatorDir}} {
		file.Put(client.Context{
			Name: c.name, Servers: e.Addresses, Bundle: filepath.Join(e.Dir, c.dir, UserName()), Namespace: SampleNamespace,
		})
	}
	return file.Save()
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

// WaitReady waits until one server, by its place in Servers, is in contact with
// a leader.
func (e *Env) WaitReady(ctx context.Context, i int) error {
	return e.Servers[i].WaitReady(ctx)
}

// Metric returns the sum of all series of a counter or gauge on Servers[i].
func (e *Env) Metric(ctx context.Context, i int, name string) (float64, error) {
	return e.Servers[i].Metric(ctx, name)
}

// NodeMetric is like Metric for the node.
func (e *Env) NodeMetric(ctx context.Context, name string) (float64, error) {
	return e.Node.Metric(ctx, name)
}

// startSample starts the sample workload, in its own network if possible, and
// writes the workload file.
func (e *Env) startSample(ctx context.Context) error {
	if err := steal.Probe(); err != nil {
		e.StealReason = err.Error()
	} else if e.net, err = newNetwork(e.Dir); err != nil {
		return err
	}
	pod := map[string]any{"name": "sample-0"}
	port := map[string]any{"name": SamplePort, "port": samplePort}
	args := []string{"sample"}
	if e.net != nil {
		e.StealBackend = steal.NameSkLookup
		pod["netns"], pod["ip"] = e.net.path, e.net.pod4.String()
		// Like a container it has a cgroup of its own: it is shown its visitors there.
		args = append(args, "--netns", e.net.path, "--cgroup", e.net.name, "--listen", ":"+strconv.Itoa(samplePort))
		for _, ip := range []netip.Addr{e.net.pod4, e.net.pod6} {
			e.URLs = append(e.URLs, "http://"+netip.AddrPortFrom(ip, samplePort).String()+"/")
		}
	} else {
		e.StealBackend = steal.NameProxy
		ports, err := launch.FreeAddrs(2)
		if err != nil {
			return err
		}
		pod["hostNetwork"], pod["ip"] = true, "127.0.0.1"
		port["listen"], port["app"] = ports[0], ports[1]
		args = append(args, "--listen", ports[1])
		e.URLs = []string{"http://" + ports[0] + "/"}
	}
	pod["containers"] = []any{map[string]any{
		"name": "app", "env": map[string]string{"SAMPLE_GREETING": "hello from the sample"}, "ports": []any{port},
	}}
	file := map[string]any{"workloads": []any{map[string]any{
		"namespace": SampleNamespace, "name": SampleName, "kind": "Deployment", "pods": []any{pod},
	}}}
	if err := config.Save(filepath.Join(e.Dir, "workloads.yaml"), file, 0o600); err != nil {
		return err
	}
	e.Sample = e.proc("sample", args...)
	if err := e.Sample.Start(); err != nil {
		return err
	}
	if e.net == nil {
		return e.Sample.WaitHTTP(ctx, "http://"+port["app"].(string)+"/")
	}
	if err := e.Sample.WaitHTTP(ctx, e.URLs[0]); err != nil {
		return err
	}
	if _, err := http.Get(e.URLs[1]); err != nil {
		e.URLs = e.URLs[:1] // no IPv6 here
	}
	return nil
}

func (e *Env) startNode(ctx context.Context, modules bool) error {
	ports, err := launch.FreeAddrs(1)
	if err != nil {
		return err
	}
	if modules {
		if err := tryModule(); err != nil {
			e.ModulesReason = err.Error()
		}
	}
	state := filepath.Join(e.Dir, nodeName)
	path := filepath.Join(e.Dir, nodeName+".yaml")
	if err := config.Save(path, &nodeConfig{
		Name: nodeName, Servers: e.Addresses, Bundle: filepath.Join(e.Dir, provision.NodesDir, nodeName), StateDir: state,
		WorkloadsFile: filepath.Join(e.Dir, "workloads.yaml"), Admin: ports[0], Steal: e.StealBackend,
		Debug:  debug.Settings{Enabled: true, AllowOperators: true},
		Listen: "127.0.0.1:0", Modules: node.ModulesConfig{Enabled: modules, AllowUnsigned: modules},
	}, 0o600); err != nil {
		return err
	}
	e.TrafficPIDFile = filepath.Join(state, "traffic.pid")
	e.Node = e.proc(nodeName, "node", "run", "--config", path)
	e.Node.AdminAddr = ports[0]
	if err := e.Node.Start(); err != nil {
		return err
	}
	return e.Node.WaitReady(ctx)
}

// TrafficPID is the process id of the node's traffic process.
func (e *Env) TrafficPID() (int, error) {
	return launch.ReadPIDFile(e.TrafficPIDFile)
}

// Close stops everything, the node first.
func (e *Env) Close() error {
	var errs []error
	stop := func(p *launch.Process) {
		if p != nil {
			errs = append(errs, p.Stop())
		}
	}
	stop(e.Node)
	stop(e.Sample)
	errs = append(errs, launch.StopAll(e.Servers))
	if e.net != nil {
		// Where the sample could not make one, there is none; an empty one costs nothing.
		_ = cgroup.Remove(e.net.name)
		errs = append(errs, e.net.Close())
	}
	return errors.Join(errs...)
}

// Procs lists all processes.
func (e *Env) Procs() []*launch.Process {
	out := slices.Clone(e.Servers)
	for _, p := range []*launch.Process{e.Node, e.Sample} {
		if p != nil {
			out = append(out, p)
		}
	}
	return out
}
