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

	"trivet/internal/config"
	"trivet/internal/enroll"
	"trivet/internal/errs"
	"trivet/internal/loglevel"
	"trivet/node/debug"
	"trivet/node/supervisor"
	"trivet/node/traffic/steal"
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
	// Name must match the name in the node's certificate.
	Name string `json:"name"`
	// Labels are matched by node selectors.
	Labels map[string]string `json:"labels,omitempty"`
	// Servers lists the manager's servers as HOST:PORT.
	Servers []string `json:"servers"`
	// Credentials is the directory that holds the node's credentials.
	Credentials string `json:"credentials"`
	// Token enrolls the node if it has no credentials yet. @FILE reads it from a
	// file.
	Token string `json:"token,omitempty"`
	// ServiceAccount, if set, enrolls a node that runs in a Kubernetes pod.
	ServiceAccount *enroll.ServiceAccount `json:"serviceAccount,omitempty"`
	// StateDir holds persistent state. It cannot be shared between nodes.
	StateDir string `json:"stateDir"`
	// Instance identifies this daemon, for example by its pod's UID. If it is set, a
	// daemon with another Instance and the same StateDir takes over from this one.
	Instance string `json:"instance,omitempty"`
	// WorkloadsFile lists the node's workloads. It is optional if Containerd is set.
	WorkloadsFile string `json:"workloadsFile,omitempty"`
	// Containerd, if set, enables workload discovery through containerd.
	Containerd *containerd.Settings `json:"containerd,omitempty"`
	// Listen is the address for direct, mutually authenticated client connections; if
	// empty, clients use relays. Advertise is the HOST:PORT that clients dial, by
	// default the local address on the route to the manager.
	Listen    string `json:"listen"`
	Advertise string `json:"advertise"`
	// Admin is the address for health checks and metrics; empty disables them. It must
	// be a loopback address, except in a pod, where the kubelet and Prometheus need it.
	// The bound address is written to admin.addr in StateDir.
	Admin string `json:"admin"`
	// Steal selects the backend: sk_lookup, nftables, proxy, or auto for the first of
	// these that is supported.
	Steal string `json:"steal"`
	// Compat configures support for stock Telepresence clients.
	Compat Compat `json:"compat"`
	// Modules configures the modules process.
	Modules ModulesConfig `json:"modules,omitzero"`
	// Debug configures the debug process.
	Debug debug.Settings `json:"debug,omitzero"`
	// DrainTimeout is how long a replaced traffic process may keep its established
	// connections, for example after an upgrade.
	DrainTimeout config.Duration `json:"drainTimeout"`
	// Log configures logging to standard error.
	Log LogConfig `json:"log"`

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

// Compat enables unauthenticated listeners for stock Telepresence clients.
type Compat struct {
	// AgentPort is the port of the agent service in pods that have an agent and their
	// own network namespace. Zero disables it.
	AgentPort uint16 `json:"agentPort,omitempty"`
	// Namespaces, if not empty, restricts the agent service to their pods.
	Namespaces []string `json:"namespaces,omitempty"`
}

// LogConfig configures logging.
type LogConfig struct {
	// Level is error, warn, info, debug or trace.
	Level string `json:"level"`
	// Format is text or json.
	Format string `json:"format"`
}

// SetDefaults sets the default values.
func (c *Config) SetDefaults() {
	c.Listen, c.Admin, c.Steal = DefaultListen, DefaultAdmin, supervisor.StealAuto
	c.DrainTimeout = config.Duration(DefaultDrainTimeout)
	c.Log = LogConfig{Level: "info", Format: "text"}
}

// LoadConfig reads the file at path, applies the environment and validates the result.
func LoadConfig(path string) (*Config, error) {
	c, err := config.Load[Config](path)
	if err != nil {
		return nil, err
	}
	if err := config.Overlay(c, EnvPrefix, os.LookupEnv); err != nil {
		return nil, err
	}
	if c.Containerd != nil {
		c.Containerd.SetDefaults()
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
		return nil, errs.New(codes.InvalidArgument, config.ReasonInvalid, "%s: %w", path, err).WithHint("%s", errs.From(err).Hint)
	}
	return c, nil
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
	switch {
	case c.Containerd != nil:
		for key, problem := range c.Containerd.Problems() {
			report("containerd."+key, "%s", problem)
		}
	case c.WorkloadsFile == "":
		report("workloadsFile", "required unless containerd is set")
	}
	if s := c.ServiceAccount; s != nil && (!filepath.IsAbs(s.TokenFile) || !filepath.IsAbs(s.CAFile)) {
		report("serviceAccount", "tokenFile and caFile must be absolute paths")
	}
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
	if c.DrainTimeout < 0 {
		report("drainTimeout", "must not be negative, got %s", c.DrainTimeout)
	}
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
			report("admin", "%s is not a loopback address; the admin listener has no authentication", a.Addr())
		}
	}
	c.Debug.Validate(report)
	c.Modules.validate(report)
	for _, choice := range []struct {
		key, value string
		allowed    []string
	}{
		{"steal", c.Steal, []string{supervisor.StealAuto, steal.NameSkLookup, steal.NameNFTables, steal.NameProxy}},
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
	if len(problems) == 0 {
		return nil
	}
	slices.Sort(problems)
	return errs.New(codes.InvalidArgument, config.ReasonInvalid, "%s", strings.Join(problems, "; ")).
		WithHint("correct these keys in the node's configuration")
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

// newLogger returns the logger for the named process and its adjustable level.
func (c *Config) newLogger(process string) (*slog.Logger, *loglevel.Var, error) {
	_, level, err := loglevel.Parse(c.Log.Level)
	if err != nil {
		return nil, nil, err
	}
	v := loglevel.New(level)
	opts := &slog.HandlerOptions{Level: v}
	var h slog.Handler = slog.NewTextHandler(os.Stderr, opts)
	if c.Log.Format == "json" {
		h = slog.NewJSONHandler(os.Stderr, opts)
	}
	return slog.New(h).With("node", c.Name, "process", process), v, nil
}
