package client

import (
	"fmt"
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/existing"
)

// InterceptSpec selects the traffic to intercept and its local destination.
type InterceptSpec struct {
	// Name must be unique within the session and may contain letters, digits, '.',
	// '-' and '_'.
	Name string
	// Workload is a name, or KIND/NAME as in kubectl: "deploy/web", "sts/db". "svc/web"
	// means the one workload that the Service selects.
	Workload string
	// Namespace defaults to the session's namespace.
	Namespace string
	// LocalHost is the IP address of the local process. The default is 127.0.0.1.
	LocalHost string
	// LocalPort is the port of the local process.
	LocalPort int
	// Port is the name or number of a Service port, or else of a container port. It may
	// be empty if the workload's Services expose one port, or it declares only one.
	Port string
	// ExtraPorts lists additional pod ports to intercept.
	ExtraPorts []PortMapping
	// Filter restricts the intercept to some HTTP requests, on all of its ports. Intercepts
	// with distinct filters can share a port.
	Filter HTTPFilter
	// Wiretap sends copies to the local process and discards its responses. Copies that it
	// does not take in time are dropped and reported as EventFallback.
	Wiretap bool
	// Existing determines what happens to connections that are already established.
	// The default is ExistingKeep.
	Existing ExistingMode
	// Replace pauses the container that serves the port and closes its established
	// connections, whatever Existing says. The node answers the container's probes, and
	// refuses the intercept if one is an exec probe.
	Replace bool
	// ProbeUserAgent, if set, keeps the HTTP requests whose User-Agent starts with it
	// away from the local process. Kubernetes probes do not need it.
	ProbeUserAgent string
	// Force replaces a conflicting intercept whose client is disconnected.
	Force bool
	// Lease, if positive, ends the intercept after this duration.
	Lease time.Duration
	// StartGrace gives the local process time to start. For this long after the
	// intercept becomes active, or until the process first accepts a connection,
	// refused dials are retried until they time out.
	StartGrace time.Duration
}

// ExistingMode is a policy for connections that were established with the
// application before an intercept began.
type ExistingMode string

// Policies for established connections.
const (
	// ExistingKeep leaves them with the application until they end.
	ExistingKeep = ExistingMode(existing.Keep)
	// ExistingDrain closes each one when it is idle, or after 30 seconds.
	ExistingDrain = ExistingMode(existing.Drain)
	// ExistingKill closes them immediately.
	ExistingKill = ExistingMode(existing.Kill)
)

// A PortMapping forwards a pod port to a local port.
type PortMapping struct {
	// Local is the port of the local process.
	Local int
	// Remote is the name or number of the pod's port, followed by "/UDP" for UDP.
	Remote string
}

var namePattern = regexp.MustCompile(`^[A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?$`)

var userAgentPattern = regexp.MustCompile(`^[ -~]{0,100}$`)

// Validate checks the specification without contacting the manager.
func (s InterceptSpec) Validate() error {
	bad := func(format string, args ...any) *errs.Error {
		return errs.New(codes.InvalidArgument, ReasonBadSpec, format, args...)
	}
	switch {
	case !namePattern.MatchString(s.Name):
		return bad("invalid intercept name %q", s.Name).
			WithHint("use 1 to 63 letters, digits, '.', '-' and '_'; begin and end with a letter or digit")
	case s.Workload == "":
		return bad("intercept %q: no workload specified", s.Name).
			WithHint("specify one with --workload; run trivet workload list to see the choices")
	case s.LocalPort < 1 || s.LocalPort > 65535:
		return bad("intercept %q: invalid port %d", s.Name, s.LocalPort).WithHint("use a port from 1 to 65535")
	case !userAgentPattern.MatchString(s.ProbeUserAgent):
		return bad("intercept %q: invalid probe User-Agent %q", s.Name, s.ProbeUserAgent).
			WithHint("use up to 100 printable ASCII characters, for example kube-probe/")
	case s.Replace && (s.Wiretap || s.Filter.isSet()):
		return bad("intercept %q: filters and wiretaps need the application, so they cannot replace its container", s.Name)
	case s.Lease < 0:
		return bad("intercept %q: negative lease %s", s.Name, s.Lease)
	}
	if _, err := existing.Parse(string(s.Existing)); err != nil {
		return fmt.Errorf("intercept %q: %w", s.Name, err)
	}
	for _, p := range s.ExtraPorts {
		switch {
		case p.Local < 1 || p.Local > 65535:
			return bad("intercept %q: invalid port %d", s.Name, p.Local).WithHint("use a port from 1 to 65535")
		case p.Remote == "":
			return bad("intercept %q: an additional port must specify the workload's port name or number", s.Name).
				WithHint("for example 9001:admin")
		}
	}
	if s.LocalHost != "" {
		if _, err := netip.ParseAddr(s.LocalHost); err != nil {
			return bad("intercept %q: local host %q is not an IP address", s.Name, s.LocalHost)
		}
	}
	return s.Filter.validate()
}

// target returns the local address for the main port.
func (s InterceptSpec) target() netip.AddrPort {
	host := netip.AddrFrom4([4]byte{127, 0, 0, 1})
	if addr, err := netip.ParseAddr(s.LocalHost); err == nil {
		host = addr.Unmap().WithZone("")
	}
	return netip.AddrPortFrom(host, uint16(s.LocalPort))
}

// podPorts formats ExtraPorts in Telepresence's syntax, PORT:LOCAL[/PROTOCOL].
func (s InterceptSpec) podPorts() []string {
	var out []string
	for _, p := range s.ExtraPorts {
		port, protocol, named := strings.Cut(p.Remote, "/")
		text := fmt.Sprintf("%s:%d", port, p.Local)
		if named {
			text += "/" + protocol
		}
		out = append(out, text)
	}
	return out
}

// allowsDial reports whether the intercept targets the given address and protocol.
func (s InterceptSpec) allowsDial(to netip.AddrPort, protocol, mainProtocol string) bool {
	target := s.target()
	if to.Addr() != target.Addr() {
		return false
	}
	if to.Port() == target.Port() && strings.EqualFold(protocol, mainProtocol) {
		return true
	}
	return slices.ContainsFunc(s.ExtraPorts, func(p PortMapping) bool {
		_, want, named := strings.Cut(p.Remote, "/")
		if !named {
			want = "TCP"
		}
		return int(to.Port()) == p.Local && strings.EqualFold(protocol, want)
	})
}
