package harness

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"net/netip"
	"path/filepath"
	"slices"
	"strconv"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"trivet/client"
	"trivet/internal/config"
	"trivet/internal/devenv"
	"trivet/internal/launch"
	"trivet/internal/netns"
	"trivet/internal/netns/netnstest"
	"trivet/internal/provision"
	"trivet/node/debug/image"
	"trivet/node/traffic/steal"
)

// Contexts of a cluster's context file, by identity. The first is the current
// one.
const (
	ClientContext      = "dev"
	OperatorContext    = "dev-operator"
	OtherClientContext = "bob"
)

// The app of a cluster.
const (
	Namespace = devenv.SampleNamespace
	Workload  = "web"
	PortName  = "http"
	port      = 8080
	// A second port of the app, for who is not in the first one's way.
	AdminPortName = "admin"
	adminPort     = 8081
	// A UDP port, on which nothing listens unless a test has something there.
	UDPPortName  = "dns"
	datagramPort = 53
	// agentPort is that of the agent service in the pod, where there is one.
	agentPort = 9900
)

// NodeName is the node's, in its certificate too.
const NodeName = "node-1"

const (
	startTimeout = 45 * time.Second
	leafTTL      = 24 * time.Hour
)

// Cluster is a running manager with a node, an app and a visitor.
type Cluster struct {
	// Dir holds everything.
	Dir string
	// Started is when the first leader was there.
	Started time.Time
	// Debug has the node serve its debug service from its next start on.
	Debug bool
	// Modules has it run modules, whoever has signed them.
	Modules bool
	// Dev has the servers, Ops asks each of them by itself.
	Dev *devenv.Env
	Ops *devenv.Operators
	// DirectAddr is where the node takes clients itself.
	DirectAddr string
	// Node is the node's holder, the last one that was started, Program what it runs;
	// empty: that of Binary.
	Node       *Process
	NodeBinary string
	// Pod is the app's place, Visitor the visitors'.
	Pod, DownstreamNS *netnstest.Namespace
	// Nginx is the app.
	Nginx *Nginx
	// V4 and V6 make connections to the app as visitors do, Admin to its
	// second port.
	V4, V6, Admin *Downstream
	// Containerd is the socket of a daemon that tells the node what runs, in place of
	// the app; "" for none.
	Containerd string

	nodes int
	// agentPort is where agents serve published clients in the pod; 0: nowhere.
	agentPort int
}

// DialUDP makes a socket of a visitor, of either family, which takes nothing but
// answers from the app's UDP port. The caller closes it.
func (c *Cluster) DialUDP(ctx context.Context, v *Downstream) (net.Conn, error) {
	return netns.Dial(ctx, c.DownstreamNS.NS, "udp", netip.AddrPortFrom(v.to.Addr(), datagramPort).String(), nil)
}

// URL is the address of a file of the app for a visitor.
func (v *Downstream) URL(path string) string { return "http://" + v.to.String() + "/" + path }

// Start starts a cluster whose node prefers the servers in their order. It
// ends with the test.
func Start(t testing.TB) *Cluster {
	t.Helper()
	c := StartServers(t)
	c.StartAppAndNode(t)
	return c
}

// StartAppAndNode starts what StartServers does not.
func (c *Cluster) StartAppAndNode(t testing.TB) {
	t.Helper()
	c.startApp(t)
	c.StartNode(t, 0)
}

// StartCompat is Start with listeners for published peers without certificates,
// which are confined to the app's namespace.
func StartCompat(t testing.TB) *Cluster {
	t.Helper()
	c := StartServers(t, Namespace)
	c.agentPort = agentPort
	c.startApp(t)
	c.StartNode(t, 0)
	return c
}

// AgentAddress is where the agent in the pod serves published clients.
func (c *Cluster) AgentAddress() string {
	return netip.AddrPortFrom(c.V4.to.Addr(), uint16(c.agentPort)).String()
}

// DialAgent is a connection to the agent in the pod, as published clients make it.
// It ends with the test.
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

// StartServers starts three servers and nothing else. They serve published peers
// without certificates in the namespaces that are named.
func StartServers(t testing.TB, compat ...string) *Cluster {
	t.Helper()
	return startServers(t, devenv.Options{Exe: Binary(t), Compat: compat})
}

// StartServersWithBinary is StartServers with another program.
func StartServersWithBinary(t testing.TB, exe string) *Cluster {
	t.Helper()
	return startServers(t, devenv.Options{Exe: exe})
}

func startServers(t testing.TB, o devenv.Options) *Cluster {
	t.Helper()
	c := &Cluster{Dir: Dir(t)}
	o.Dir, o.Servers = c.Dir, 3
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
	c.identities(t)
	if c.Ops, err = env.Operators(Deadline(t, startTimeout)); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(c.Ops.Close)
	return c
}

// identities adds the node's and a second client's to what the servers came
// with.
func (c *Cluster) identities(t testing.TB) {
	t.Helper()
	_, err := provision.Init(provision.Options{
		Dir: c.Dir, Cluster: devenv.ClusterName, Nodes: []string{NodeName}, Clients: []string{OtherClientContext}, TTL: leafTTL,
	}, time.Now())
	if err != nil {
		t.Fatal(err)
	}
	c.AddContext(t, OtherClientContext, c.CredentialsDir(provision.ClientsDir, OtherClientContext))
}

// CredentialsDir is the directory of an identity's certificate, by its role's folder.
func (c *Cluster) CredentialsDir(folder, name string) string {
	return filepath.Join(c.Dir, folder, name)
}

// AddContext adds a context for the cluster's servers with a bundle.
func (c *Cluster) AddContext(t testing.TB, name, bundle string) {
	t.Helper()
	file, err := client.LoadFile(c.Dev.ContextFile)
	if err != nil {
		t.Fatal(err)
	}
	file.Put(client.Context{Name: name, Servers: c.Dev.Addresses, Bundle: bundle, Namespace: Namespace})
	if err := file.Save(); err != nil {
		t.Fatal(err)
	}
}

// startApp makes the network and starts nginx in the pod.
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
	c.save(t, "workloads.yaml", map[string]any{"workloads": []any{map[string]any{
		"namespace": Namespace, "name": Workload, "kind": "Deployment", "pods": []any{map[string]any{
			"name": Workload + "-0", "netns": c.Pod.Path, "ip": end.V4.String(), "containers": []any{map[string]any{
				"name": "nginx", "ports": []any{
					map[string]any{"name": PortName, "port": port},
					map[string]any{"name": AdminPortName, "port": adminPort},
					map[string]any{"name": UDPPortName, "port": datagramPort, "protocol": "UDP"},
				},
			}},
		}},
	}}})
}

func (c *Cluster) save(t testing.TB, name string, v any) (path string) {
	t.Helper()
	path = filepath.Join(c.Dir, name)
	if err := config.Save(path, v, 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

// NodeConfig is the node's configuration as a file has it.
func (c *Cluster) NodeConfig(t testing.TB, first int) map[string]any {
	t.Helper()
	if c.DirectAddr == "" {
		c.DirectAddr = "127.0.0.1:" + strconv.Itoa(FreePort(t))
	}
	servers := append(slices.Clone(c.Dev.Addresses[first:]), c.Dev.Addresses[:first]...)
	conf := map[string]any{
		"name": NodeName, "servers": servers, "bundle": c.CredentialsDir(provision.NodesDir, NodeName),
		"stateDir": filepath.Join(c.Dir, NodeName), "workloadsFile": filepath.Join(c.Dir, "workloads.yaml"),
		"admin": "127.0.0.1:" + strconv.Itoa(FreePort(t)), "steal": steal.NameSkLookup,
		"listen": c.DirectAddr,
	}
	if c.Modules {
		conf["modules"] = map[string]any{"enabled": true, "allowUnsigned": true}
	}
	if c.Debug {
		conf["debug"] = map[string]any{"enabled": true}
	}
	if c.Containerd != "" {
		delete(conf, "workloadsFile")
		conf["containerd"] = map[string]any{"address": c.Containerd, "namespaces": []string{image.DefaultNamespace}}
	}
	if c.agentPort != 0 {
		conf["compat"] = map[string]any{"agentPort": c.agentPort}
	}
	return conf
}

// StartNode starts the node, again if it has ended, and waits until it is
// ready. It turns to the server with that place first.
func (c *Cluster) StartNode(t testing.TB, first int) {
	t.Helper()
	conf := c.NodeConfig(t, first)
	path := c.save(t, NodeName+".yaml", conf)
	c.nodes++
	c.Node = Launch(t, Command{
		Name: fmt.Sprintf("%s-%d", NodeName, c.nodes), Path: cmp.Or(c.NodeBinary, Binary(t)), Args: []string{"node", "run", "--config", path},
	})
	c.Node.AdminAddr = conf["admin"].(string)
	if err := c.Node.WaitReady(Deadline(t, startTimeout)); err != nil {
		t.Fatal(err)
	}
}

// TrafficPID is the process id of the node's traffic process.
func (c *Cluster) TrafficPID(t testing.TB) int {
	t.Helper()
	pid, err := launch.ReadPIDFile(filepath.Join(c.Dir, NodeName, "traffic.pid"))
	if err != nil {
		t.Fatal(err)
	}
	return pid
}

// Restart starts a server that has ended and waits until it is ready.
func (c *Cluster) Restart(t testing.TB, server int) {
	t.Helper()
	if err := c.Dev.Servers[server].Start(); err != nil {
		t.Fatal(err)
	}
	if err := c.Dev.WaitReady(Deadline(t, startTimeout), server); err != nil {
		t.Fatal(err)
	}
}
