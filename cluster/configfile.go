//go:build linux

package cluster

import (
	"context"
	"io"
	"log/slog"
	"net/netip"
	"os"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/cluster/backup"
	"trivet/cluster/dns"
	"trivet/cluster/kubernetes/bootstrap"
	"trivet/cluster/listener"
	"trivet/cluster/upstream/tricorder"
	"trivet/internal/auth/enroll"
	"trivet/internal/auth/pki"
	"trivet/internal/build"
	"trivet/internal/config"
	"trivet/internal/errs"
	"trivet/internal/kube/kubeapi"
	"trivet/internal/log/loglevel"
	"trivet/internal/log/logqueue"
	"trivet/internal/module/modbundle"
	"trivet/internal/rows/pgdb"
	"trivet/internal/runtime/panics"
)

// EnvPrefix is the prefix of the environment variables that override the file.
const EnvPrefix = "TRIVET_SERVER_"

// A ConfigFile is the configuration file of `trivet server`. Optional settings that are
// zero are not written, so their defaults apply.
type ConfigFile struct {
	Name           string               `json:"name" doc:"Name of this server. It must match the name in the server's certificate. Required."`
	DataDir        string               `json:"dataDir" doc:"Directory for persistent state. Required."`
	Credentials    string               `json:"credentials" doc:"Directory with ca.crt, tls.crt and tls.key. The server writes renewed certificates to it."`
	Listen         string               `json:"listen" doc:"Listen address for clients, nodes and other servers."`
	Advertise      string               `json:"advertise" doc:"Address (host:port) at which other servers reach this one."`
	Admin          string               `json:"admin" doc:"Listen address for health checks and metrics. An empty string disables the listener."`
	Peers          []PeerConfig         `json:"peers,omitzero" doc:"Initial members of a new cluster, including this server. Every member must have the same list."`
	Join           []string             `json:"join,omitzero" doc:"Server addresses of an existing cluster to join. Use instead of peers."`
	Token          string               `json:"token,omitzero" doc:"Enrollment token with which the server requests its first certificate, or @FILE to read the token from a file. Used only if the server has no credentials yet."`
	RaftMultiplier int                  `json:"raftMultiplier,omitzero" doc:"Factor from 1 to 10 applied to all Raft timeouts."`
	Snapshot       SnapshotConfig       `json:"snapshot,omitzero" doc:"Raft log compaction."`
	Backups        backupsConfig        `json:"backups,omitzero" doc:"Scheduled backups. Each backup is a snapshot of the cluster's state and the module bundles."`
	DrainTimeout   config.Duration      `json:"drainTimeout,omitzero" doc:"Maximum time that the server waits for open streams to finish when it shuts down. Defaults to 5s."`
	Limits         listener.Limits      `json:"limits,omitzero" doc:"Rate and connection limits of this server. Set a limit to 0 to use its default, or to -1 to disable it."`
	Upstream       Upstream             `json:"upstream,omitzero" doc:"Unauthenticated listener for the clients and agents of the upstream projects Telepresence and Tricorder. Disabled unless upstream.listen is set."`
	Tricorder      tricorderConfig      `json:"tricorder,omitzero" doc:"Settings for upstream Tricorder agents. To accept these agents, set upstream.modules."`
	ApplicationAPI applicationAPIConfig `json:"applicationAPI,omitzero" doc:"The Telepresence API (/consume-here and /intercept-info), which a queue consumer calls to ask whether it should handle a message."`
	Modules        ModulesConfig        `json:"modules,omitzero" doc:"Module signature policy, and the modules to deploy."`
	Requests       RequestsConfig       `json:"requests,omitzero" doc:"Settings of the built-in 'requests' module, which records requests. To use them, list that module in modules.deploy."`
	NameServers    []string             `json:"nameServers,omitzero" doc:"DNS servers (host:port) that this server queries, in order, to resolve names for clients. Defaults to the system resolver."`
	Kubernetes     kubernetesConfig     `json:"kubernetes,omitzero" doc:"Settings for a server that runs in a Kubernetes pod. The Helm chart sets them."`
	Log            logConfig            `json:"log,omitzero" doc:"Logging to standard error."`

	AllowWithoutPolicies bool `json:"allowWithoutPolicies,omitzero" doc:"Give enrolled users access to all namespaces while no policy exists. For development only."`
}

type tricorderConfig struct {
	Postgres   pgdb.Settings `json:"postgres,omitzero" doc:"PostgreSQL database that Tricorder agents write their rows to. The server creates each module's table there. If no database is configured, the agents receive no modules."`
	Namespaces []string      `json:"namespaces,omitzero" doc:"Namespaces whose processes Tricorder agents report, in addition to those in upstream.namespaces. '*' selects all namespaces."`
}

type applicationAPIConfig struct {
	Port uint16 `json:"port" doc:"Loopback port of the API for queue consumers. trivet serves the API in each pod that sets TELEPRESENCE_API_PORT to this port, and on the machines that intercept such a pod. 0 disables the API. All servers must use the same value."`
}

// ModulesConfig selects the module bundles that a server accepts and deploys.
type ModulesConfig struct {
	Trust         []string `json:"trust,omitzero" doc:"Public key files of trusted module signers. Each node has a separate modules.trust setting."`
	AllowUnsigned bool     `json:"allowUnsigned" doc:"Accept modules without a trusted signature."`
	Deploy        []string `json:"deploy,omitzero" doc:"Built-in modules to keep deployed on all nodes. The leader deploys the versions that are built into its own binary. Requires modules.allowUnsigned, because built-in modules are not signed."`
}

// RequestsConfig configures the built-in module requests.
type RequestsConfig struct {
	TLS bool `json:"tls" doc:"Also record TLS-encrypted requests, by placing uprobes in the pods' programs. Enable this only if you trust all pods, because a pod that abuses the probes can stall its node."`
}

// SnapshotConfig configures log compaction. Zero values select the defaults.
type SnapshotConfig struct {
	Threshold    uint64          `json:"threshold" doc:"Number of log entries that triggers a snapshot. Defaults to 8192."`
	Interval     config.Duration `json:"interval" doc:"How often the server checks whether the log has reached snapshot.threshold. Defaults to 30s."`
	TrailingLogs uint64          `json:"trailingLogs" doc:"Number of log entries to keep after a snapshot, so that slow followers can catch up from the log. Defaults to 10240."`
}

type backupsConfig struct {
	Interval config.Duration `json:"interval" doc:"Time between backups. 0s disables scheduled backups."`
	Retain   int             `json:"retain" doc:"Number of backups that this server keeps. It drops the oldest sooner if they take a quarter of dataDir's disk, or if space runs out."`
	Dir      string          `json:"dir" doc:"Directory for the backups. Defaults to the subdirectory 'backups' of dataDir."`
}

type logConfig struct {
	Level  string `json:"level" doc:"Log level: error, warn, info, debug or trace."`
	Format string `json:"format" doc:"Log format: json or text."`
}

// A PeerConfig names an initial member of the cluster.
type PeerConfig struct {
	Name    string `json:"name" doc:"Name of the server."`
	Address string `json:"address" doc:"Address (host:port) that the server advertises."`
}

// SetDefaults implements config.Defaulter.
func (f *ConfigFile) SetDefaults() {
	f.Listen, f.Admin = DefaultListen, DefaultAdmin
	f.RaftMultiplier = 1
	f.Backups.Interval, f.Backups.Retain = config.Duration(backup.DefaultInterval), backup.DefaultRetain
	f.Limits = listener.Limits{}.WithDefaults()
	f.Log = logConfig{Level: "info", Format: "json"}
}

// LoadConfigFile reads a server's configuration and applies environment overrides.
func LoadConfigFile(path string) (*ConfigFile, error) {
	f, err := config.Load[ConfigFile](path)
	if err != nil {
		return nil, err
	}
	return f, config.Overlay(f, EnvPrefix, os.Environ())
}

// openCredentials returns a configuration that has only the server's credentials and
// their origin.
func (f *ConfigFile) openCredentials(ctx context.Context, logger *slog.Logger) (Config, error) {
	if f.Kubernetes.Namespace != "" {
		return f.openKubernetes(ctx, logger)
	}
	src, err := pki.OpenSource(f.Credentials)
	return Config{Source: src}, err
}

// Open loads the files that f names and returns a validated Config that logs to w. The path
// appears in errors.
func (f *ConfigFile) Open(ctx context.Context, path string, w io.Writer) (Config, error) {
	queue := logqueue.For(w)
	logger, level, err := f.Log.newLogger(queue)
	if err != nil {
		return Config{}, err
	}
	panics.SetLogger(logger)
	creds, err := f.openCredentials(ctx, logger)
	if err != nil {
		return Config{}, err
	}
	cfg := Config{
		Name: f.Name, DataDir: f.DataDir, Listen: f.Listen, Advertise: f.Advertise, Admin: f.Admin,
		Source: creds.Source, Keyring: creds.Keyring, Issuing: creds.Issuing, Kubernetes: creds.Kubernetes,
		Multiplier: f.RaftMultiplier, SnapshotThreshold: f.Snapshot.Threshold, SnapshotInterval: f.Snapshot.Interval.Duration(),
		TrailingLogs: f.Snapshot.TrailingLogs, DrainTimeout: f.DrainTimeout.Duration(), Version: build.Version,
		CallLimits: f.Limits, Upstream: f.Upstream,
	}
	cfg.Logger, cfg.Level, cfg.AuditLog = logger.With("server", f.Name), level, queue
	cfg.AllowWithoutPolicies, cfg.APIPort = f.AllowWithoutPolicies, f.ApplicationAPI.Port
	cfg.Backups = backup.Schedule{Interval: f.Backups.Interval.Duration(), Retain: f.Backups.Retain, Dir: f.Backups.Dir}
	cfg.Tricorder.Namespaces = f.Tricorder.Namespaces
	// The files are not read yet: a missing secret must not keep the server from starting.
	switch pg := f.Tricorder.Postgres; {
	case strings.Contains(pg.URLFile, "://"), pg.URLFile == "" && pg.CAFile != "":
		return cfg, errs.Errorf(codes.InvalidArgument,
			"%s: tricorder.postgres.urlFile: want the path of a file that contains the URL", path)
	case pg.URLFile != "":
		cfg.Tricorder.Database = &tricorder.Postgres{Settings: pg}
	}
	cfg.Trust.Unsigned = f.Modules.AllowUnsigned
	cfg.Trust.Keys, err = modbundle.ReadKeys(f.Modules.Trust)
	if err != nil {
		return cfg, errs.Errorf(codes.InvalidArgument, "%s: modules.trust: %w", path, err).
			WithHint("each entry must be a public key file such as the KEY.pub that 'trivet module build MODULE --key-file KEY' creates")
	}
	if len(f.NameServers) > 0 {
		cfg.DNS, err = dns.NameServers(f.NameServers)
		if err != nil {
			return cfg, errs.Errorf(codes.InvalidArgument, "%s: nameServers: %w", path, err).
				WithHint("each entry must be host:port, such as 10.0.0.53:53")
		}
	}
	cfg.Join = f.Join
	// A StatefulSet runs at most one pod of each name.
	cfg.ReplaceLost = cfg.Kubernetes != nil
	for _, p := range f.Peers {
		cfg.Peers = append(cfg.Peers, Peer{Name: p.Name, Address: p.Address})
	}
	if err := cfg.Validate(); err != nil {
		return cfg, errs.Errorf(codes.InvalidArgument, "%s: %w", path, err).
			WithHint("correct these keys in the server's configuration")
	}
	return cfg, nil
}

// EnrollRequest returns the request for the server's first certificate.
func (f *ConfigFile) EnrollRequest() enroll.Request {
	servers := f.Join
	for _, p := range f.Peers {
		if p.Name != f.Name {
			servers = append(servers, p.Address)
		}
	}
	return enroll.Request{Token: f.Token, Role: pki.RoleServer, Name: f.Name, Servers: servers}
}

type kubernetesConfig struct {
	Namespace   string     `json:"namespace" doc:"Namespace of the server's pod. If set, the server issues its own credentials."`
	PodIP       netip.Addr `json:"podAddress,omitzero" doc:"IP address of the server's pod."`
	ClusterName string     `json:"clusterName" doc:"Cluster name to put in trivet's certificates. It cannot change after the first installation."`
	Ephemeral   bool       `json:"ephemeral,omitempty" doc:"Start an empty cluster if all servers have lost their data, instead of waiting for an administrator."`
}

// openKubernetes returns a configuration with the Kubernetes client and the credentials
// of a server in a pod.
func (f *ConfigFile) openKubernetes(ctx context.Context, logger *slog.Logger) (cfg Config, err error) {
	k := f.Kubernetes
	client, err := kubeapi.InCluster()
	if err != nil {
		return cfg, errs.Errorf(codes.InvalidArgument, "kubernetes.namespace is set: %w", err).
			WithHint("run the server in a pod that mounts its ServiceAccount token")
	}
	var servers []string
	for _, p := range f.Peers {
		servers = append(servers, p.Address)
	}
	installation, err := bootstrap.Open(ctx, bootstrap.Config{
		Client:    client,
		Namespace: k.Namespace,
		Cluster:   k.ClusterName,
		Servers:   servers,
		DataDir:   f.DataDir,
		Ephemeral: k.Ephemeral,
		Logger:    logger,
	})
	if err != nil {
		return cfg, err
	}
	cfg.Kubernetes = &Kubernetes{Client: client, Namespace: k.Namespace, PodIP: k.PodIP, Installation: installation}
	cfg.Keyring = installation.Keyring()
	cfg.Source, cfg.Issuing, err = installation.IssueCredentials(f.Name)
	return cfg, err
}

// newLogger returns a logger and its adjustable level.
func (c logConfig) newLogger(queue *logqueue.Queue) (*slog.Logger, *loglevel.Var, error) {
	_, l, err := loglevel.Parse(c.Level)
	if err != nil {
		return nil, nil, err
	}
	if c.Format != "json" && c.Format != "text" {
		return nil, nil, errs.Errorf(codes.InvalidArgument, "unknown log format %q", c.Format).WithHint("use json or text")
	}
	v := loglevel.New(l)
	return queue.NewLogger(c.Format == "json", v), v, nil
}
