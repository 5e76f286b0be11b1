//go:build linux

package cluster

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"path/filepath"
	"time"

	"trivet/actors"
	"trivet/cluster/backup"
	"trivet/cluster/consensus/membership"
	"trivet/cluster/dns"
	"trivet/cluster/kubernetes/bootstrap"
	"trivet/cluster/listener"
	"trivet/internal/auth/pattern"
	"trivet/internal/auth/pki"
	"trivet/internal/auth/seal"
	"trivet/internal/kube/kubeapi"
	"trivet/internal/limit"
	"trivet/internal/log/loglevel"
	"trivet/internal/module/modbundle"
)

// Default listen addresses.
const (
	DefaultListen = ":7400"
	DefaultAdmin  = "127.0.0.1:7401"
)

// A Peer is one of the initial servers of a cluster.
type Peer = membership.Peer

// Config configures a Server.
type Config struct {
	// Name must match the name in the server's certificate.
	Name string
	// DataDir holds the server's persistent state.
	DataDir string
	// Listen is the bind address of the main port. Advertise is the address that
	// other servers dial.
	Listen, Advertise string
	// Listener, when set, is used instead of Listen.
	Listener net.Listener
	// Admin is the HTTP address for probes and metrics. Empty disables it.
	Admin string
	// Peers lists the initial servers, including this one. It must be identical on
	// all of them.
	Peers []Peer
	// Join lists addresses of members of an existing cluster. It is mutually
	// exclusive with Peers.
	Join []string
	// ReplaceLost lets a server in Peers that has lost its data take the place of the
	// member at its address, without an operator.
	ReplaceLost bool
	// Source provides the server's credentials.
	Source *pki.Source
	// Keyring optionally adds seal keys to the keys in DataDir and in the credentials
	// directory.
	Keyring *seal.Keyring
	// Issuing is the sealed issuing CA. See identity.Config.
	Issuing []byte
	// Multiplier scales all Raft timeouts, 1 to 10.
	Multiplier int
	// SnapshotThreshold, SnapshotInterval and TrailingLogs tune the log; zero
	// means the replica's defaults.
	SnapshotThreshold uint64
	SnapshotInterval  time.Duration
	TrailingLogs      uint64
	// Backups schedules snapshots. Retain defaults to [backup.DefaultRetain], and Dir to
	// the subdirectory backups of DataDir.
	Backups backup.Schedule
	// DigestInterval is how often state digests are compared between servers. It
	// defaults to 3s.
	DigestInterval time.Duration
	// NoSync disables fsync. Use it only in benchmarks.
	NoSync bool
	// DrainTimeout bounds the wait for streams at shutdown. It defaults to 5s.
	DrainTimeout time.Duration
	// Kubernetes is set if the server runs on Kubernetes.
	Kubernetes *Kubernetes
	// AllowWithoutPolicies gives enrolled users access to all namespaces while no policy
	// exists. It is for development clusters.
	AllowWithoutPolicies bool
	// Upstream configures the port for peers without certificates.
	Upstream Upstream
	// Tricorder applies to the upstream Tricorder agents on that port.
	Tricorder Tricorder
	// APIPort is the port of the API for applications. Zero disables it.
	APIPort uint16
	// Trust selects the module signatures to accept. The zero value rejects all
	// modules.
	Trust modbundle.Trust
	// Modules holds the packed bundles that the leader keeps deployed, by module name.
	Modules map[string][]byte
	// Builtin is as in [moduleapi.Config].
	Builtin func(name string, params map[string]string) (*modbundle.Manifest, error)
	// Limits holds the leader's timeouts. The zero value selects the defaults.
	Limits actors.Limits
	// CallLimits limits connections and calls. Zero fields select the defaults.
	CallLimits listener.Limits
	// Usage measures the process. It defaults to [limit.Measure].
	Usage func() limit.Usage
	// Version is the build version to report.
	Version string
	Logger  *slog.Logger
	// DNS resolves names for clients. It defaults to the system's name servers.
	DNS dns.Upstream
	// AuditLog receives the audit events, each in one Write. If nil, they are discarded.
	AuditLog io.Writer
	// Level, if not nil, controls Logger and follows the cluster-wide log level.
	Level *loglevel.Var
}

// Kubernetes connects a server to the Kubernetes cluster that it runs in.
type Kubernetes struct {
	Client *kubeapi.Client
	// Namespace is the namespace of trivet's own pods.
	Namespace string
	// PodIP is the address of the server's pod.
	PodIP netip.Addr
	// Installation is nil if the server's credentials were prepared by other means.
	Installation *bootstrap.Installation
}

// installation returns nil unless the Helm chart started the server.
func (c Config) installation() *bootstrap.Installation {
	if c.Kubernetes == nil {
		return nil
	}
	return c.Kubernetes.Installation
}

func (c Config) withDefaults() Config {
	c.Listen = cmp.Or(c.Listen, DefaultListen)
	c.DrainTimeout = cmp.Or(c.DrainTimeout, 5*time.Second)
	if c.AuditLog == nil {
		c.AuditLog = io.Discard
	}
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	if c.Limits == (actors.Limits{}) {
		c.Limits = actors.DefaultLimits()
	}
	c.Backups.Retain = cmp.Or(c.Backups.Retain, backup.DefaultRetain)
	c.Backups.Dir = cmp.Or(c.Backups.Dir, filepath.Join(c.DataDir, "backups"))
	c.CallLimits = c.CallLimits.WithDefaults()
	if c.Usage == nil {
		c.Usage = limit.Measure
	}
	return c
}

// Validate returns an error that lists every problem in c.
func (c Config) Validate() error {
	var problems []error
	addf := func(format string, args ...any) { problems = append(problems, fmt.Errorf(format, args...)) }
	if c.Name == "" {
		addf("name is not set")
	}
	if c.DataDir == "" {
		addf("dataDir is not set")
	}
	if _, _, err := net.SplitHostPort(c.Advertise); err != nil {
		addf("advertise %q is not host:port: %w", c.Advertise, err)
	}
	if c.Source == nil {
		addf("no certificate")
	} else if id := c.Source.Credentials().ID; id.Role != pki.RoleServer {
		addf("certificate is for %s, not for a server", id)
	} else if id.Name != c.Name {
		addf("certificate is for server %q, but the configuration names %q", id.Name, c.Name)
	}
	if d := c.Backups.Interval; d != 0 && d < backup.MinInterval {
		addf("backups.interval must be 0s or at least %s", backup.MinInterval)
	}
	if c.Backups.Retain < 0 {
		addf("backups.retain is negative")
	}
	problems = append(problems, c.Upstream.validate(c.Kubernetes)...)
	if err := pattern.CheckNamespaceNames(c.Tricorder.Namespaces); err != nil {
		problems = append(problems, fmt.Errorf("tricorder: namespaces: %w", err))
	}
	problems = append(problems, c.validatePeers()...)
	return errors.Join(problems...)
}

// validatePeers returns the problems in Peers and Join.
func (c Config) validatePeers() []error {
	var problems []error
	addf := func(format string, args ...any) { problems = append(problems, fmt.Errorf(format, args...)) }
	switch n := len(c.Peers); {
	case n == 0 && len(c.Join) > 0:
		// The server joins an existing cluster.
	case n > 0 && len(c.Join) > 0:
		addf("peers and join are mutually exclusive")
	case n == 0:
		addf("peers and join are empty; list all initial servers in peers, or members of an existing cluster in join")
	case n > 5 || n%2 == 0:
		// An even number of servers tolerates no more failures than one server fewer.
		addf("peers has %d entries; it must list 1, 3 or 5 servers", n)
	}
	self, seen := false, make(map[string]bool)
	for _, p := range c.Peers {
		if seen[p.Name] || seen[p.Address] {
			addf("peer %s %s is listed twice", p.Name, p.Address)
		}
		seen[p.Name], seen[p.Address] = true, true
		if p.Name == c.Name {
			self = true
			if p.Address != c.Advertise {
				addf("peers lists this server at %s, but advertise is %s", p.Address, c.Advertise)
			}
		}
	}
	if !self && len(c.Peers) > 0 {
		addf("peers does not list this server (%s)", c.Name)
	}
	return problems
}
