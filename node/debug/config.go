//go:build linux

package debug

import (
	"net/netip"
)

// DefaultListen is the address at which Metropolis clients expect the debug
// service.
const DefaultListen = "127.0.0.1:7837"

// Settings is the debug section of the node configuration.
type Settings struct {
	Enabled        bool               `json:"enabled,omitempty" doc:"Serve the debug API."`
	AllowOperators bool               `json:"allowOperators,omitempty" doc:"Let operators read logs and trace the kernel without the debug role."`
	Listen         string             `json:"listen,omitempty" doc:"Loopback address on which to serve the debug API without authentication, for clients such as Metropolis's dbg. Setting it gives every local user full access to the API, which runs as root."`
	ContainerLogs  string             `json:"containerLogs,omitempty" doc:"CRI log directory, usually /var/log/pods. If empty, container logs are not collected."`
	Kubeconfig     KubeconfigSettings `json:"kubeconfig,omitzero" doc:"Settings for issuing Kubernetes credentials with 'trivet debug kubeconfig'."`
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
