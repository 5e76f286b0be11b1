//go:build linux

package node

import (
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/auth/enroll"
	"trivet/internal/auth/pattern"
	"trivet/internal/config"
	"trivet/internal/errs"
	"trivet/internal/log/loglevel"
	"trivet/internal/log/logqueue"
	"trivet/internal/runtime/panics"
	"trivet/node/control"
	"trivet/node/debug"
	"trivet/node/supervisor"
	"trivet/node/traffic/steal"
	"trivet/node/workload"
	"trivet/node/workload/containerd"
)

// DefaultAdmin is the default address for health checks and metrics.
const DefaultAdmin = "127.0.0.1:7411"

// EnvPrefix starts the names of the environment variables that override the file.
const EnvPrefix = "TRIVET_NODE_"

// DefaultListen is the default address for direct client connections.
const DefaultListen = ":7410"

// DefaultDrainTimeout is the default for Config.DrainTimeout.
const DefaultDrainTimeout = time.Hour

// Config is the node's configuration file. Relative paths are resolved against the
// file's directory.
type Config struct {
	Name           string                 `json:"name" doc:"Name of this node. It must match the name in the node's certificate. Required."`
	Labels         map[string]string      `json:"labels,omitempty" doc:"Labels of this node. A module's node selector uses them to choose where the module runs."`
	Servers        []string               `json:"servers" doc:"Server addresses (host:port). At least one is required. The node uses the first that works, so vary the order among many nodes. On Kubernetes, the node does that itself."`
	Credentials    string                 `json:"credentials" doc:"Directory for the node's credentials. The node writes renewed certificates to it. Required."`
	Token          string                 `json:"token,omitempty" doc:"Enrollment token with which the node requests a certificate, or @FILE to read the token from a file. Used only if the node has no credentials that it can use or renew."`
	ServiceAccount *enroll.ServiceAccount `json:"serviceAccount,omitempty" doc:"Settings that let a node daemon in a Kubernetes pod enroll with its ServiceAccount token. The Helm chart sets them."`
	StateDir       string                 `json:"stateDir" doc:"Directory for persistent state. Each node needs its own directory. Required."`
	Instance       string                 `json:"instance,omitempty" doc:"ID that distinguishes the old and the new node daemon during a rolling upgrade. If set, a newer daemon with a different ID and the same stateDir takes over from this one. If serviceAccount is set, the ID must be the UID of the daemon's pod."`
	OwnCgroup      bool                   `json:"ownCgroup,omitempty" doc:"Let the node daemon create child cgroups in its cgroup, to limit the total memory and threads of all modules. Set this only if the daemon has a dedicated cgroup. The Helm chart and the systemd unit set it."`
	WorkloadsFile  string                 `json:"workloadsFile,omitempty" doc:"File that lists the node's workloads. Required unless containerd is set."`
	Containerd     *containerd.Settings   `json:"containerd,omitempty" doc:"Settings for discovering containers through containerd. Discovery is off if you omit this key. Use {} to enable it with the default settings."`
	Listen         string                 `json:"listen" doc:"Listen address for direct client connections. If it is an empty string, clients reach the node through a server."`
	Advertise      string                 `json:"advertise" doc:"Address (host:port) at which clients reach this node directly. Defaults to the listen address. If the node listens on all interfaces, it advertises the local IP address that it uses to reach the first server."`
	Admin          string                 `json:"admin" doc:"Listen address for health checks and metrics. An empty string disables the listener. The address must be a loopback address unless serviceAccount is set. The node writes the bound address to the file admin.addr in stateDir."`
	Steal          string                 `json:"steal" doc:"Backend that redirects the connections of intercepted pods: sk_lookup (eBPF), proxy or auto. With auto, the node uses sk_lookup if it is permitted to, and otherwise proxy."`
	Upstream       Upstream               `json:"upstream" doc:"Unauthenticated listeners for upstream Telepresence clients."`
	Modules        ModulesConfig          `json:"modules,omitzero" doc:"Observability modules."`
	Debug          debug.Settings         `json:"debug,omitzero" doc:"Settings of the debug API, which reads logs, traces the kernel, loads images and issues kubeconfigs."`
	DrainTimeout   config.Duration        `json:"drainTimeout" doc:"Maximum time that existing connections stay open after the node's traffic process is replaced, for example by an upgrade. The traffic process handles intercepts and tunnels."`
	Log            LogConfig              `json:"log" doc:"Logging to standard error."`

	// Version is the build version.
	Version string `json:"-"`
	// Command overrides the argv of the traffic process, which by default is this
	// executable with the arguments "node traffic".
	Command []string `json:"-"`
	// ModulesCommand overrides the argv of the modules process.
	ModulesCommand []string `json:"-"`
	// DebugCommand overrides the argv of the debug process.
	DebugCommand []string `json:"-"`
	// Logger, if set, overrides Log in the supervisor.
	Logger *slog.Logger `json:"-"`
}

// Upstream enables unauthenticated listeners for upstream Telepresence clients.
type Upstream struct {
	AgentPort  uint16   `json:"agentPort,omitempty" doc:"Port on which the node serves the Telepresence agent API inside the pods that it is attached to, such as intercepted pods. If a pod declares this port, the node uses the next undeclared port. The API is available only in pods that have their own network namespace. 0 disables the API."`
	Namespaces []string `json:"namespaces,omitempty" doc:"Namespaces in whose pods the node serves the Telepresence agent API. An empty list or '*' allows all namespaces."`
}

// LogConfig configures logging.
type LogConfig struct {
	Level  string `json:"level" doc:"Log level: error, warn, info, debug or trace."`
	Format string `json:"format" doc:"Log format: json or text."`
}

// SetDefaults sets the default values.
func (c *Config) SetDefaults() {
	c.Listen, c.Admin, c.Steal = DefaultListen, DefaultAdmin, supervisor.StealAuto
	c.DrainTimeout = config.Duration(DefaultDrainTimeout)
	c.Log = LogConfig{Level: "info", Format: "text"}
}

// ReadConfig reads the file at path and applies the environment.
func ReadConfig(path string) (*Config, error) {
	c, err := config.Load[Config](path)
	if err != nil {
		return nil, err
	}
	return c, config.Overlay(c, EnvPrefix, os.Environ())
}

// LoadConfig is like [ReadConfig], but also resolves paths and validates the result.
func LoadConfig(path string) (*Config, error) {
	c, err := ReadConfig(path)
	if err != nil {
		return nil, err
	}
	if c.Containerd != nil {
		if err := c.locateContainerd(); err != nil {
			return nil, err
		}
	}
	dir, err := filepath.Abs(filepath.Dir(path))
	if err != nil {
		return nil, fmt.Errorf("resolve directory of %s: %w", path, err)
	}
	for _, p := range append(append(c.Debug.Paths(), c.Modules.paths()...), &c.Credentials, &c.StateDir, &c.WorkloadsFile) {
		if *p != "" && !filepath.IsAbs(*p) {
			*p = filepath.Join(dir, *p)
		}
	}
	if err := c.Validate(); err != nil {
		return nil, errs.Errorf(codes.InvalidArgument, "%s: %w", path, err).WithHint("%s", errs.From(err).Hint)
	}
	if c.ServiceAccount != nil { // the pods of a DaemonSet share their configuration
		c.Servers = control.RotateServers(c.Servers, c.Name)
	}
	return c, nil
}

// CheckWorkloads reads the workloads file, if c has one, and returns its problems.
func (c *Config) CheckWorkloads() (err error) {
	if c.WorkloadsFile != "" {
		_, err = workload.Open(c.WorkloadsFile, c.Name, slog.New(slog.DiscardHandler))
	}
	return err
}

// locateContainerd completes c.Containerd. A node in a container finds the socket through its own runtime.
func (c *Config) locateContainerd() (err error) {
	if c.ownPod() != "" {
		if err := containerd.CheckRuntime(os.Getpid()); err != nil {
			return err
		}
	}
	// The socket's path differs between Docker Engine, Docker Desktop and other runtimes.
	useOwnRuntime := c.Containerd.Address == "" && containerd.HasStarted(os.Getpid())
	if c.ownPod() != "" || useOwnRuntime {
		c.Containerd.Address, err = containerd.LocateFromContainer(os.Getpid(), c.Containerd.Address)
		if err != nil {
			return err
		}
	}
	c.Containerd.SetDefaults()
	return nil
}

// ownPod returns the UID of the Kubernetes pod in which the node runs, or "".
func (c *Config) ownPod() string {
	if c.ServiceAccount == nil {
		return ""
	}
	return c.Instance
}

// Validate returns one error that lists all invalid settings.
func (c *Config) Validate() error {
	var problems []string
	report := func(key, format string, args ...any) {
		problems = append(problems, key+": "+fmt.Sprintf(format, args...))
	}
	for key, value := range map[string]string{
		"name": c.Name, "credentials": c.Credentials, "stateDir": c.StateDir,
	} {
		if value == "" {
			report(key, "missing")
		}
	}
	c.validateSources(report)
	if s := c.ServiceAccount; s != nil && (!filepath.IsAbs(s.TokenFile) || !filepath.IsAbs(s.CAFile)) {
		report("serviceAccount", "tokenFile and caFile must be absolute paths")
	}
	c.validateServers(report)
	if c.DrainTimeout < 0 {
		report("drainTimeout", "must not be negative, got %s", c.DrainTimeout)
	}
	if err := pattern.CheckNamespaceNames(c.Upstream.Namespaces); err != nil {
		report("upstream.namespaces", "%v", err)
	}
	c.validateListeners(report)
	c.Debug.Validate(report)
	c.Modules.validate(report)
	if c.Modules.MaxMemoryMiB != 0 && !c.OwnCgroup {
		report("modules.maxMemoryMiB", "requires ownCgroup")
	}
	c.validateChoices(report)
	if len(problems) == 0 {
		return nil
	}
	slices.Sort(problems) // some were found in map order
	return errs.Errorf(codes.InvalidArgument, "%s", strings.Join(problems, "; ")).
		WithHint("correct these keys in the node's configuration")
}

// A reportFunc records a problem with the setting at key.
type reportFunc func(key, format string, args ...any)

// validateSources checks the sources of workloads.
func (c *Config) validateSources(report reportFunc) {
	switch {
	case c.Containerd != nil:
		for key, problem := range c.Containerd.Problems() {
			report("containerd."+key, "%s", problem)
		}
	case c.WorkloadsFile == "":
		report("workloadsFile", "required unless containerd is set")
	}
}

func (c *Config) validateServers(report reportFunc) {
	if len(c.Servers) == 0 {
		report("servers", "at least one address is required")
	}
	for i, s := range c.Servers {
		if err := checkAddress(s); err != nil {
			report(fmt.Sprintf("servers[%d]", i), "%v", err)
		}
		if slices.Contains(c.Servers[:i], s) {
			report(fmt.Sprintf("servers[%d]", i), "duplicate address %s", s)
		}
	}
}

// validateListeners checks the node's own addresses.
func (c *Config) validateListeners(report reportFunc) {
	if c.Advertise != "" {
		if err := checkAddress(c.Advertise); err != nil {
			report("advertise", "%v", err)
		}
	}
	if _, _, err := net.SplitHostPort(c.Listen); c.Listen != "" && err != nil {
		report("listen", "%q is not an address with a port, such as %s", c.Listen, DefaultListen)
	}
	if c.Admin != "" {
		a, err := netip.ParseAddrPort(c.Admin)
		switch {
		case err != nil:
			report("admin", "%q is not an address with a port, such as %s", c.Admin, DefaultAdmin)
		case !a.Addr().IsLoopback() && c.ServiceAccount == nil:
			// On Kubernetes, the kubelet's probes must reach the listener.
			report("admin", "%s is not a loopback address; the admin listener has no authentication", a.Addr())
		}
	}
}

// validateChoices checks the settings that take one of a few values.
func (c *Config) validateChoices(report reportFunc) {
	for _, choice := range []struct {
		key, value string
		allowed    []string
	}{
		{"steal", c.Steal, []string{supervisor.StealAuto, steal.NameSkLookup, steal.NameProxy}},
		{"log.level", c.Log.Level, loglevel.Names()},
		{"log.format", c.Log.Format, []string{"text", "json"}},
	} {
		if slices.Contains(choice.allowed, choice.value) {
			continue
		}
		text := fmt.Sprintf("%q must be one of %s", choice.value, strings.Join(choice.allowed, ", "))
		if near := config.Closest(choice.value, choice.allowed); near != "" {
			text += fmt.Sprintf("; did you mean %q?", near)
		}
		report(choice.key, "%s", text)
	}
}

func checkAddress(s string) error {
	host, port, err := net.SplitHostPort(s)
	if err != nil || host == "" {
		return fmt.Errorf("%q is not HOST:PORT", s)
	}
	if _, err := net.LookupPort("tcp", port); err != nil || port == "0" {
		return fmt.Errorf("%q is not a port", port)
	}
	return nil
}

// newLogger returns the logger for the named process and its adjustable level. It also receives the process's panics.
func (c *Config) newLogger(process string) (*slog.Logger, *loglevel.Var, error) {
	_, level, err := loglevel.Parse(c.Log.Level)
	if err != nil {
		return nil, nil, err
	}
	v := loglevel.New(level)
	logger := logqueue.Stderr.NewLogger(c.Log.Format == "json", v, "node", c.Name, "process", process)
	panics.SetLogger(logger)
	return logger, v, nil
}
