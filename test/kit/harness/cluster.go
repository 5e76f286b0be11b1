//go:build linux

package harness

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"trivet/client"
	"trivet/dev/devenv"
	"trivet/dev/launch"
	"trivet/internal/auth/provision"
	"trivet/internal/config"
	"trivet/internal/sys/netns"
	"trivet/node/debug/image"
	"trivet/node/traffic/steal"
	"trivet/test/kit/devtest"
	"trivet/test/kit/netnstest"
)

// Names of the CLI contexts of a Cluster. ClientContext is the current one.
const (
	ClientContext      = "dev"
	OperatorContext    = "dev-operator"
	OtherClientContext = "bob"
)

// The workload of a Cluster.
const (
	Namespace = devenv.SampleNamespace
	Workload  = "web"
	PortName  = "http"
	port      = 8080
	// A second TCP port, which can be intercepted independently.
	AdminPortName = "admin"
	adminPort     = 8081
	// A UDP port. Tests that use it must start their own listener.
	UDPPortName = "dns"
	udpPort     = 53
	// agentPort is the port of the Telepresence agent service in the pod.
	agentPort = 9900
)

// NodeName is the name of the cluster's first node.
const NodeName = "node-1"

const startTimeout = 45 * time.Second

// A Cluster is three servers and, optionally, a node and an application.
type Cluster struct {
	// Dir holds the configuration, credentials, data and logs.
	Dir string
	// Started is when the servers first became ready.
	Started time.Time
	// Debug enables the node's debug service. It takes effect at the next StartNode.
	Debug bool
	// DebugSettings adds to the configuration of the debug service.
	DebugSettings map[string]any
	// Modules lets the node run unsigned modules. It takes effect at the next
	// StartNode.
	Modules bool
	// ModuleSettings is added to the modules section of the node's configuration.
	ModuleSettings map[string]any
	// Dev holds the server processes, and Ops an operator connection to each.
	Dev *devenv.Env
	Ops *devtest.Operators
	// CLINet, if set, is the network namespace of CLI commands. CLIEnv is added to
	// their environment. CLIBinary is their executable, by default that of [Binary].
	CLINet    *netnstest.Namespace
	CLIEnv    []string
	CLIBinary string
	// NodeServers, if set, replaces the server addresses at the next StartNode.
	NodeServers []string
	// DirectAddr is the address at which the node accepts direct client connections.
	DirectAddr string
	// Node is the most recently started node supervisor. NodeBinary is its
	// executable, by default that of [Binary]. NodeEnv is added to its environment.
	Node       *Process
	NodeBinary string
	NodeEnv    []string
	// Steal is the node's setting of that name, by default sk_lookup.
	Steal string
	// Rollouts makes each node that [Cluster.StartNode] starts take over from the last.
	Rollouts bool
	// Pod and DownstreamNS are the network namespaces of the application and its
	// callers.
	Pod, DownstreamNS *netnstest.Namespace
	// Nginx is the application.
	Nginx *Nginx
	// V4 and V6 connect to the application's main port, and Admin to its second port.
	V4, V6, Admin *Downstream
	// Containerd, if set, is the socket from which the node discovers workloads.
	// The workloads file then applies only if the cluster has its own application.
	Containerd string

	nodeStarts int
	// agentPort is the pod port that serves upstream Telepresence clients, or 0 if
	// disabled.
	agentPort int
}

// DialUDP returns a socket connected to the application's UDP port, using the
// address family of d. The caller must close it.
func (c *Cluster) DialUDP(ctx context.Context, d *Downstream) (net.Conn, error) {
	return netns.Dial(ctx, c.DownstreamNS.NS, "udp", netip.AddrPortFrom(d.to.Addr(), udpPort).String(), nil)
}

// URL returns the URL of a file served by the application.
func (d *Downstream) URL(path string) string { return "http://" + d.to.String() + "/" + path }

// Start starts three servers, the application and a node. They stop when the test
// ends.
func Start(t testing.TB) *Cluster {
	t.Helper()
	c := StartServers(t)
	c.StartAppAndNode(t)
	return c
}

// StartAppAndNode adds the application and the node to a cluster from
// [StartServers].
func (c *Cluster) StartAppAndNode(t testing.TB) {
	t.Helper()
	c.startApp(t)
	c.StartNode(t, 0)
}

// StartUpstream is like [Start] but also opens the plaintext listeners for upstream
// Telepresence peers, restricted to [Namespace].
func StartUpstream(t testing.TB) *Cluster {
	t.Helper()
	c := StartServers(t, Namespace)
	c.agentPort = agentPort
	c.startApp(t)
	c.StartNode(t, 0)
	return c
}

// AgentAddress returns the address of the Telepresence agent service in the pod.
func (c *Cluster) AgentAddress() string {
	return netip.AddrPortFrom(c.V4.to.Addr(), uint16(c.agentPort)).String()
}

// DialAgent connects to the agent service in plaintext, as an upstream Telepresence
// client does. The connection is closed when the test ends.
func (c *Cluster) DialAgent(t testing.TB, address string) *grpc.ClientConn {
	t.Helper()
	conn, err := grpc.NewClient("passthrough:///"+address, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
			return netns.Dial(ctx, c.DownstreamNS.NS, "tcp", addr, nil)
		}))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return conn
}

// StartServers starts three servers and no node. They accept plaintext Telepresence
// peers in the namespaces listed in upstream.
func StartServers(t testing.TB, upstream ...string) *Cluster {
	t.Helper()
	return startServers(t, devenv.Options{Exe: Binary(t), Upstream: upstream})
}

// StartServersWithBinary is like [StartServers] but runs exe.
func StartServersWithBinary(t testing.TB, exe string, upstream ...string) *Cluster {
	t.Helper()
	return startServers(t, devenv.Options{Exe: exe, Upstream: upstream})
}

// StartOneServer is like [StartServersWithBinary] for a cluster of one server.
func StartOneServer(t testing.TB, exe string) *Cluster {
	t.Helper()
	return startServers(t, devenv.Options{Exe: exe, Servers: 1})
}

// StartServersWithAPI is like [StartServers] but enables the API for applications.
func StartServersWithAPI(t testing.TB, port uint16) *Cluster {
	t.Helper()
	return startServers(t, devenv.Options{Exe: Binary(t), APIPort: port})
}

func startServers(t testing.TB, o devenv.Options) *Cluster {
	t.Helper()
	c := &Cluster{Dir: Dir(t)}
	o.Dir, o.Servers = c.Dir, cmp.Or(o.Servers, 3)
	env, err := devenv.Start(Deadline(t, startTimeout), o)
	if err != nil {
		t.Fatal(err)
	}
	c.Dev, c.Started = env, time.Now()
	t.Cleanup(func() {
		if err := env.Close(); err != nil {
			t.Error(err)
		}
	})
	_, err = env.Issue(provision.NodesDir, NodeName)
	if err := cmp.Or(err, devtest.AddClient(env, OtherClientContext)); err != nil {
		t.Fatal(err)
	}
	c.Ops, err = devtest.Connect(Deadline(t, startTimeout), env)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(c.Ops.Close)
	return c
}

// CredentialsDir returns the credentials directory of the named identity.
func (c *Cluster) CredentialsDir(roleDir, name string) string {
	return filepath.Join(c.Dir, roleDir, name)
}

// AddContext adds a CLI context that uses the credentials in credsDir.
func (c *Cluster) AddContext(t testing.TB, name, credsDir string) {
	t.Helper()
	if err := devtest.AddContext(c.Dev, name, credsDir); err != nil {
		t.Fatal(err)
	}
}

// ServerAddrs returns the servers' addresses, rotated to begin at index first.
func (c *Cluster) ServerAddrs(first int) []string {
	return slices.Concat(c.Dev.Addresses[first:], c.Dev.Addresses[:first])
}

// PreferServer makes all CLI contexts try the given server before the others.
func (c *Cluster) PreferServer(t testing.TB, server int) {
	t.Helper()
	file, err := client.LoadFile(c.Dev.ContextFile)
	if err != nil {
		t.Fatal(err)
	}
	for i := range file.Contexts {
		file.Contexts[i].Servers = c.ServerAddrs(server)
	}
	if err := file.Save(); err != nil {
		t.Fatal(err)
	}
}

// startApp creates the network namespaces, starts nginx and writes the workloads
// file.
func (c *Cluster) startApp(t testing.TB) {
	t.Helper()
	c.DownstreamNS, c.Pod = netnstest.New(t), netnstest.New(t)
	_, end := netnstest.Connect(t, c.DownstreamNS, c.Pod)
	to := func(ip netip.Addr, port uint16) *Downstream {
		return &Downstream{ns: c.DownstreamNS, to: netip.AddrPortFrom(ip, port)}
	}
	c.V4, c.V6, c.Admin = to(end.V4, port), to(end.V6, port), to(end.V4, adminPort)
	any4, any6 := netip.IPv4Unspecified(), netip.IPv6Unspecified()
	c.Nginx = StartNginx(t, c.Pod, t.TempDir(), App, netip.AddrPortFrom(any4, port), netip.AddrPortFrom(any6, port),
		netip.AddrPortFrom(any4, adminPort), netip.AddrPortFrom(any6, adminPort))
	c.writeConfig(t, "workloads.yaml", map[string]any{"workloads": []any{map[string]any{
		"namespace": Namespace, "name": Workload, "kind": "Deployment", "pods": []any{map[string]any{
			"name": Workload + "-0", "netns": c.Pod.Path, "ip": end.V4.String(), "containers": []any{map[string]any{
				"name": "nginx", "ports": []any{
					map[string]any{"name": PortName, "port": port},
					map[string]any{"name": AdminPortName, "port": adminPort},
					map[string]any{"name": UDPPortName, "port": udpPort, "protocol": "UDP"},
				},
			}},
		}},
	}}})
}

func (c *Cluster) writeConfig(t testing.TB, name string, v any) (path string) {
	t.Helper()
	path = filepath.Join(c.Dir, name)
	if err := config.Save(path, v, 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

// NodeConfig returns the contents of the node's configuration file, with the server
// list rotated to begin at index first.
func (c *Cluster) NodeConfig(t testing.TB, first int) map[string]any {
	t.Helper()
	if c.DirectAddr == "" {
		c.DirectAddr = "127.0.0.1:" + strconv.Itoa(FreePort(t))
	}
	conf := c.Dev.NodeConfig(NodeName, c.ServerAddrs(first), c.Dev.Path("workloads.yaml"))
	conf["listen"], conf["admin"], conf["steal"] = c.DirectAddr, "127.0.0.1:"+strconv.Itoa(FreePort(t)), cmp.Or(c.Steal, steal.NameSkLookup)
	if c.NodeServers != nil {
		conf["servers"] = c.NodeServers
	}
	if c.Rollouts {
		conf["instance"] = fmt.Sprint("pod-", c.nodeStarts)
	}
	if c.Modules {
		settings := map[string]any{"enabled": true, "allowUnsigned": true}
		maps.Copy(settings, c.ModuleSettings)
		conf["modules"], conf["labels"] = settings, map[string]string{"zone": "a"}
	}
	if c.Debug {
		settings := map[string]any{"enabled": true}
		maps.Copy(settings, c.DebugSettings)
		conf["debug"] = settings
	}
	if c.Containerd != "" {
		if c.Nginx == nil {
			delete(conf, "workloadsFile")
		}
		conf["containerd"] = map[string]any{"address": c.Containerd, "namespaces": []string{image.DefaultNamespace}}
	}
	if c.agentPort != 0 {
		conf["upstream"] = map[string]any{"agentPort": c.agentPort}
	}
	return conf
}

// StartNode starts the node and waits until it is ready. The node tries the server
// at index first before the others.
func (c *Cluster) StartNode(t testing.TB, first int) {
	t.Helper()
	c.LaunchNode(t, first)
	awaitReady(t, c.Node)
}

// LaunchNode is like [Cluster.StartNode] but does not wait.
func (c *Cluster) LaunchNode(t testing.TB, first int) {
	t.Helper()
	conf := c.NodeConfig(t, first)
	c.nodeStarts++
	c.Node = c.launchNode(t, fmt.Sprint(NodeName, "-", c.nodeStarts), orBinary(t, c.NodeBinary), conf)
}

// launchNode runs exe as the node that conf describes.
func (c *Cluster) launchNode(t testing.TB, logName, exe string, conf map[string]any) *Process {
	t.Helper()
	path := c.writeConfig(t, conf["name"].(string)+".yaml", conf)
	node := Launch(t, Command{Name: logName, Path: exe, Args: []string{"node", "--config", path}, Env: c.NodeEnv})
	node.AdminAddr = conf["admin"].(string)
	return node
}

func awaitReady(t testing.TB, node *Process) {
	t.Helper()
	if err := node.WaitReady(Deadline(t, startTimeout)); err != nil {
		t.Fatal(err)
	}
}

// AddNode starts another node with the given workloads file and waits until it is ready.
func (c *Cluster) AddNode(t testing.TB, name string, workloads []byte) *Process {
	t.Helper()
	file := filepath.Join(c.Dir, name+"-workloads.yaml")
	_, err := c.Dev.Issue(provision.NodesDir, name)
	if err := cmp.Or(err, os.WriteFile(file, workloads, 0o600)); err != nil {
		t.Fatal(err)
	}
	conf := c.NodeConfig(t, 0)
	maps.Copy(conf, c.Dev.NodeConfig(name, conf["servers"].([]string), file))
	conf["listen"] = "127.0.0.1:" + strconv.Itoa(FreePort(t))
	node := c.launchNode(t, name, orBinary(t, c.NodeBinary), conf)
	awaitReady(t, node)
	return node
}

// TrafficPID returns the PID of the node's traffic process.
func (c *Cluster) TrafficPID(t testing.TB) int {
	t.Helper()
	pid, err := launch.ReadPIDFile(filepath.Join(c.Dir, NodeName, "traffic.pid"))
	if err != nil {
		t.Fatal(err)
	}
	return pid
}

// AuditLog returns the audit lines in the logs of all servers.
func (c *Cluster) AuditLog(t testing.TB) string {
	t.Helper()
	var out strings.Builder
	for _, s := range c.Dev.Servers {
		log, err := os.ReadFile(s.LogFile)
		if err != nil {
			t.Fatal(err)
		}
		for line := range strings.Lines(string(log)) {
			if strings.Contains(line, `"msg":"audit"`) {
				out.WriteString(line)
			}
		}
	}
	return out.String()
}

// Restart starts a stopped server and waits until it is ready.
func (c *Cluster) Restart(t testing.TB, server int) {
	t.Helper()
	if err := c.Dev.Servers[server].Start(); err != nil {
		t.Fatal(err)
	}
	if err := c.Dev.WaitReady(Deadline(t, startTimeout), server); err != nil {
		t.Fatal(err)
	}
}
