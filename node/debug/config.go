//go:build linux

package debug

import (
	"net/netip"

	"trivet/internal/config"
)

// DefaultListen is the address at which Metropolis clients expect the debug
// service.
const DefaultListen = "127.0.0.1:7837"

// Settings is the debug section of the node configuration.
type Settings struct {
	Enabled        bool               `json:"enabled,omitempty" doc:"Serve the debug API."`
	AllowOperators bool               `json:"allowOperators,omitempty" doc:"Let operators read logs and trace the kernel without the debug role."`
	Listen         string             `json:"listen,omitempty" doc:"Loopback address for clients without certificates. It gives every local user full access to the service, which runs as root."`
	ContainerLogs  string             `json:"containerLogs,omitempty" doc:"CRI log directory, usually /var/log/pods. If empty, container logs are not collected."`
	Kubeconfig     KubeconfigSettings `json:"kubeconfig,omitzero" doc:"Issuing of Kubernetes credentials."`
}

// KubeconfigSettings configures GetDebugKubeconfig, which is unavailable without a
// CA.
type KubeconfigSettings struct {
	CACertificate string          `json:"caCertificate,omitempty" doc:"Certificate file of the API server's client CA."`
	CAKey         string          `json:"caKey,omitempty" doc:"Key file of the API server's client CA."`
	ServerCA      string          `json:"serverCA,omitempty" doc:"CA file that verifies the API server. Defaults to caCertificate."`
	Server        string          `json:"server,omitempty" doc:"URL of the API server. Defaults to https://127.0.0.1:6443."`
	Lifetime      config.Duration `json:"lifetime,omitempty" doc:"Validity period of the credentials. Defaults to 1h."`
	Allow         []string        `json:"allow,omitempty" doc:"Privileged users and groups, such as system:masters, that may be issued."`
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

func (k *KubeconfigSettings) issuerConfig() KubeconfigConfig {
	return KubeconfigConfig{
		CACertificate: k.CACertificate, CAKey: k.CAKey, ServerCA: k.ServerCA, Server: k.Server,
		Lifetime: k.Lifetime.Duration(), Allow: k.Allow,
	}
}
