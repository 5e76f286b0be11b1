//go:build linux

package launch

import (
	"errors"
	"path/filepath"
	"time"

	"trivet/cluster"
	"trivet/internal/auth/provision"
	"trivet/internal/config"
	"trivet/internal/sys/netns"
)

// ClusterName is the cluster name in the certificates of every [Cluster].
const ClusterName = "dev"

// credentialTTL is long, because a development cluster lies unused for months.
const credentialTTL = 300 * 24 * time.Hour

const loopback = "127.0.0.1"

// A Cluster lays out one cluster in a directory: the CA and the credentials as
// [provision.Init] writes them, and NAME.yaml, NAME.log and the data directory NAME for
// each daemon. The caller starts and stops the processes.
type Cluster struct {
	// Exe is the trivet binary, and Dir an absolute path.
	Exe, Dir string
	// Defaults holds the settings that all servers share.
	Defaults cluster.ConfigFile
}

// Path returns a path in the cluster's directory.
func (c *Cluster) Path(elem ...string) string { return filepath.Join(c.Dir, filepath.Join(elem...)) }

// Issue returns the credentials directory of an identity. It creates the credentials
// and the CA if they are missing or have expired. roleDir is one of provision's directories.
func (c *Cluster) Issue(roleDir, name string) (string, error) {
	o := provision.Options{Dir: c.Dir, Cluster: ClusterName, TTL: credentialTTL}
	names := map[string]*[]string{
		provision.ServersDir:  &o.Servers,
		provision.NodesDir:    &o.Nodes,
		provision.ClientsDir:  &o.Clients,
		provision.OperatorDir: &o.Operators,
	}
	*names[roleDir] = []string{name}
	_, err := provision.Init(o, time.Now())
	return c.Path(roleDir, name), err
}

// NewProcess returns an unstarted trivet command.
func (c *Cluster) NewProcess(name string, args ...string) *Process {
	return &Process{Name: name, Path: c.Exe, Args: args, LogFile: c.Path(name + ".log")}
}

// ConfigPath returns the path of the named daemon's configuration file.
func (c *Cluster) ConfigPath(name string) string { return c.Path(name + ".yaml") }

// SaveConfig writes the named daemon's configuration file.
func (c *Cluster) SaveConfig(name string, v any) error {
	return config.Save(c.ConfigPath(name), v, 0o600)
}

// NodeConfig returns the required part of a node's configuration file.
func (c *Cluster) NodeConfig(name string, servers []string, workloadsFile string) map[string]any {
	return map[string]any{
		"name":          name,
		"servers":       servers,
		"credentials":   c.Path(provision.NodesDir, name),
		"stateDir":      c.Path(name),
		"workloadsFile": workloadsFile,
	}
}

// A Server is a server's process and configuration.
type Server struct {
	*Process
	// Config takes effect at the first Start after Save or Bootstrap.
	Config  cluster.ConfigFile
	cluster *Cluster
}

// NewServer returns a server with unused loopback addresses. It writes no file.
func (c *Cluster) NewServer(name string) (*Server, error) {
	s := &Server{Process: c.NewProcess(name, "server", "--config", c.ConfigPath(name)), Config: c.Defaults, cluster: c}
	s.Config.Name, s.Config.DataDir, s.Config.Credentials = name, c.Path(name), c.Path(provision.ServersDir, name)
	return s, s.MoveTo(nil, loopback)
}

// NewServers returns the n initial members of the cluster, ready to start. It calls
// adjust for each before it fixes their addresses.
func (c *Cluster) NewServers(n int, adjust func(i int, s *Server) error) ([]*Server, error) {
	var servers []*Server
	for i := range n {
		s, err := c.NewServer(ServerName(i))
		if err != nil {
			return nil, err
		}
		if err := adjust(i, s); err != nil {
			return nil, err
		}
		servers = append(servers, s)
	}
	for _, s := range servers {
		if err := s.Bootstrap(servers); err != nil {
			return nil, err
		}
	}
	return servers, nil
}

// MoveTo gives a stopped server new ports at the IPv4 address ip in ns, or in the
// caller's namespace if ns is nil.
func (s *Server) MoveTo(ns *netns.Handle, ip string) error {
	listen, listenErr := findFreeAddr(ns, ip)
	admin, adminErr := findFreeAddr(ns, loopback)
	s.NetNS, s.AdminAddr = ns, admin
	s.Config.Listen, s.Config.Advertise, s.Config.Admin = listen, listen, admin
	return errors.Join(listenErr, adminErr)
}

// Bootstrap makes s one of the given initial members. It issues missing credentials
// and saves the configuration.
func (s *Server) Bootstrap(members []*Server) error {
	s.Config.Peers, s.Config.Join, s.Config.Token = nil, nil, ""
	for _, m := range members {
		s.Config.Peers = append(s.Config.Peers, cluster.PeerConfig{Name: m.Name, Address: m.Config.Advertise})
	}
	_, err := s.cluster.Issue(provision.ServersDir, s.Name)
	return errors.Join(err, s.Save())
}

// Save writes the configuration file.
func (s *Server) Save() error { return s.cluster.SaveConfig(s.Name, s.Config) }
