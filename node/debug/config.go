package debug

import (
	"net/netip"

	"trivet/internal/config"
	"trivet/node/debug/kubeconfig"
)

// DefaultListen is the address at which Metropolis clients expect the debug
// service.
const DefaultListen = "127.0.0.1:7837"

// Settings is the debug section of the node configuration.
type Settings struct {
	// Enabled starts the debug process.
	Enabled bool `json:"enabled,omitempty"`
	// AllowOperators lets the operator role read logs and trace the kernel. By
	// default, these calls require the short-lived debug role.
	AllowOperators bool `json:"allowOperators,omitempty"`
	// Listen is an optional loopback address for clients without certificates. It
	// gives every local user full access to the service, which runs as root.
	Listen string `json:"listen,omitempty"`
	// ContainerLogs is the CRI log directory, usually /var/log/pods. If empty,
	// container logs are not collected.
	ContainerLogs string `json:"containerLogs,omitempty"`
	// Kubeconfig configures the issuing of Kubernetes credentials.
	Kubeconfig KubeconfigSettings `json:"kubeconfig,omitzero"`
}

// KubeconfigSettings configures GetDebugKubeconfig, which is unavailable without a
// CA.
type KubeconfigSettings struct {
	// CACertificate and CAKey are the files of the API server's client CA.
	CACertificate string `json:"caCertificate,omitempty"`
	CAKey         string `json:"caKey,omitempty"`
	// ServerCA is the CA file that verifies the API server. The default is
	// CACertificate.
	ServerCA string `json:"serverCA,omitempty"`
	// Server is the URL of the API server. The default is https://127.0.0.1:6443.
	Server string `json:"server,omitempty"`
	// Lifetime is how long credentials are valid. The default is one hour.
	Lifetime config.Duration `json:"lifetime,omitempty"`
	// Allow lists the privileged users and groups, such as system:masters, that may
	// be issued.
	Allow []string `json:"allow,omitempty"`
}

// Paths returns pointers to the settings that are file paths.
func (d *Settings) Paths() []*string {
	return []*string{&d.ContainerLogs, &d.Kubeconfig.CACertificate, &d.Kubeconfig.CAKey, &d.Kubeconfig.ServerCA}
}

// Validate calls reject for each invalid setting.
func (d *Settings) Validate(reject func(key, format string, args ...any)) {
	if d.Listen != "" {
		a, err := netip.ParseAddrPort(d.Listen)
		switch {
		case err != nil:
			reject("debug.listen", "invalid address %q, want IP:port such as %s", d.Listen, DefaultListen)
		case !a.Addr().IsLoopback():
			reject("debug.listen", "%s is not a loopback address; this listener is unauthenticated", a.Addr())
		}
	}
	k := &d.Kubeconfig
	if (k.CACertificate == "") != (k.CAKey == "") {
		reject("debug.kubeconfig", "caCertificate and caKey must be set together")
	}
	if k.Lifetime < 0 {
		reject("debug.kubeconfig.lifetime", "%s is negative", k.Lifetime)
	}
}

func (k *KubeconfigSettings) issuerConfig() kubeconfig.Config {
	return kubeconfig.Config{
		CACertificate: k.CACertificate, CAKey: k.CAKey, ServerCA: k.ServerCA, Server: k.Server,
		Lifetime: k.Lifetime.Duration(), Allow: k.Allow,
	}
}
