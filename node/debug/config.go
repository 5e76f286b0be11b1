package debug

import (
	"net/netip"

	"trivet/internal/config"
	"trivet/node/debug/kubeconfig"
)

// DefaultListen is where stock clients look for the debug service.
const DefaultListen = "127.0.0.1:7837"

// Settings says whether the node can be debugged, and how.
type Settings struct {
	// Enabled starts the debug process.
	Enabled bool `json:"enabled,omitempty"`
	// AllowOperators lets the operator role read logs and trace the kernel. By
	// default, these calls require the short-lived debug role.
	AllowOperators bool `json:"allowOperators,omitempty"`
	// Listen is where clients without certificates find the debug service, on
	// loopback; empty: nowhere. All users of the machine can then do what the
	// service does, as root.
	Listen string `json:"listen,omitempty"`
	// ContainerLogs is the folder where the container runtime writes what pods
	// print, customarily /var/log/pods; empty: it is not shown.
	ContainerLogs string `json:"containerLogs,omitempty"`
	// Kubeconfig says how credentials for a Kubernetes API are made.
	Kubeconfig KubeconfigSettings `json:"kubeconfig,omitzero"`
}

// KubeconfigSettings is how credentials for a Kubernetes API are made. Without a CA
// there are none.
type KubeconfigSettings struct {
	// CACertificate and CAKey are the CA of clients that the API server trusts.
	CACertificate string `json:"caCertificate,omitempty"`
	CAKey         string `json:"caKey,omitempty"`
	// ServerCA is the CA of the API server itself; empty: the same.
	ServerCA string `json:"serverCA,omitempty"`
	// Server is the URL of the API server; empty: that of this machine.
	Server string `json:"server,omitempty"`
	// Lifetime is how long credentials are good for; 0: an hour.
	Lifetime config.Duration `json:"lifetime,omitempty"`
	// Allow lists users and groups that are refused otherwise, such as
	// system:masters.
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
			reject("debug.listen", "%q is not an address with a port, such as %s", d.Listen, DefaultListen)
		case !a.Addr().IsLoopback():
			reject("debug.listen", "%s is not a loopback address: whoever comes there needs no certificate", a.Addr())
		}
	}
	k := &d.Kubeconfig
	if (k.CACertificate == "") != (k.CAKey == "") {
		reject("debug.kubeconfig", "caCertificate and caKey belong together")
	}
	if k.Lifetime < 0 {
		reject("debug.kubeconfig.lifetime", "%s is over before it begins", k.Lifetime)
	}
}

func (k *KubeconfigSettings) issuer() kubeconfig.Config {
	return kubeconfig.Config{
		CACertificate: k.CACertificate, CAKey: k.CAKey, ServerCA: k.ServerCA, Server: k.Server,
		Lifetime: k.Lifetime.Duration(), Allow: k.Allow,
	}
}
