package client

import (
	"cmp"
	"context"
	"net"
	"net/netip"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/durationpb"

	"trivet/internal/errs"
	"trivet/internal/lazyregexp"
	sessionv1 "trivet/proto/trivet/session/v1"
)

// InterceptSpec selects the traffic to intercept and its local destination.
type InterceptSpec struct {
	// Name must be unique within the session and may contain letters, digits, '.',
	// '-' and '_'.
	Name string
	// Workload is a name, or KIND/NAME as in kubectl: "deploy/web", "sts/db". "svc/web"
	// means all workloads behind the Service, and "pod/db-1" only that pod.
	Workload string
	// Namespace defaults to the session's namespace.
	Namespace string
	// LocalHost is the IP address or host name of the local process, or "unix:PATH" for a
	// socket that serves a single TCP port. The default is 127.0.0.1 or ::1, whichever listens.
	LocalHost string
	// Container names the container to replace and to take the environment from. The default
	// is the one that has Port, and otherwise that of [Pod.DefaultContainer].
	Container string
	// LocalPort is the port of the local process. With Replace, 0 intercepts no port.
	// With Filter, 0 takes only the messages of a queue consumer; see [Session.ServeAPI].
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
	// Catch, if set, makes the intercept a wiretap without a local process. The exchanges that
	// match go to [SessionOptions.Capture], and are announced by [EventCaught]. Port may be
	// empty if the workload has one HTTP port.
	Catch *Catch
	// Replace pauses the container and resets its inbound and outbound TCP
	// connections. The node answers the container's probes, and
	// refuses the intercept if one is an exec probe.
	Replace bool
	// Reconnect asks the callers of older connections whose requests would be missed to reconnect, as a
	// graceful restart of the pod would. Some callers then fail the requests that they have queued.
	// A wiretap or a catch with Reconnect also needs the permission to steal.
	Reconnect bool
	// Force replaces a conflicting intercept whose client is disconnected.
	Force bool
	// Lease, if positive, ends the intercept after this duration.
	Lease time.Duration
	// Hold, if positive, is how long TCP connections wait for a local process that has
	// stopped listening. After that, they are refused until it listens again.
	//
	// Hold also lets HTTP/1 connections continue with the new process if they are idle or
	// have one unanswered GET, HEAD or OPTIONS request, which is then sent once more.
	Hold time.Duration
	// Starting applies Hold to a local process that has never listened.
	Starting bool
	// Dial, if set, connects to the local process, as [net.Dialer.DialContext] does. It must
	// fail with ECONNREFUSED if there is no listener.
	Dial func(ctx context.Context, network, address string) (net.Conn, error)
}

// A PortMapping forwards a pod port to a local port.
type PortMapping struct {
	// Local is the port of the local process.
	Local int
	// Remote is the name or number of the pod's port, followed by "/UDP" for UDP.
	Remote string
}

var namePattern = lazyregexp.New(`^[A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?$`)

var hostPattern = lazyregexp.New(`^([\w.-]*|unix:.+)$`)

// Validate checks the specification without contacting the manager.
func (s InterceptSpec) Validate() error {
	bad := func(format string, args ...any) *errs.Error {
		return errs.Errorf(codes.InvalidArgument, format, args...)
	}
	switch {
	case !namePattern.MatchString(s.Name):
		return bad("invalid intercept name %q", s.Name).
			WithHint("use 1 to 63 letters, digits, '.', '-' and '_'; begin and end with a letter or digit")
	case s.Workload == "":
		return bad("intercept %q: no workload specified", s.Name).
			WithHint("'trivet list' shows the workloads")
	case s.Catch == nil && s.hasPorts() && (s.LocalPort < 1 || s.LocalPort > 65535):
		return bad("intercept %q: invalid port %d", s.Name, s.LocalPort).WithHint("use a port from 1 to 65535")
	case s.Replace && (s.Wiretap || s.Filter.isSet()):
		return bad("intercept %q: filters and wiretaps need the application, so they cannot replace its container", s.Name)
	case s.Hold < 0:
		return bad("intercept %q: negative hold time %s", s.Name, s.Hold)
	case s.Lease < 0:
		return bad("intercept %q: negative lease %s", s.Name, s.Lease)
	}
	if err := s.validateCatch(); err != nil {
		return err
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
	if _, err := netip.ParseAddr(s.LocalHost); err != nil && !hostPattern.MatchString(s.LocalHost) {
		return bad("intercept %q: invalid local address %q", s.Name, s.LocalHost).
			WithHint("use an IP address or host name without a port, or unix:PATH")
	}
	if strings.HasPrefix(s.LocalHost, unixPrefix) && (len(s.ExtraPorts) > 0 || strings.HasSuffix(strings.ToUpper(s.Port), "/UDP")) {
		return bad("intercept %q: a Unix socket can serve only one TCP port", s.Name)
	}
	return s.Filter.validate()
}

// hasPorts is false for a replacement or a filter that intercepts no port.
func (s InterceptSpec) hasPorts() bool {
	portOptional := s.Replace || (s.Filter.isSet() && s.Catch == nil)
	return !portOptional || s.LocalPort != 0 || s.Port != "" || len(s.ExtraPorts) > 0
}

// LocalAddress returns the address of a local port as HOST:PORT or unix:PATH.
func (s InterceptSpec) LocalAddress(port int) string {
	if strings.HasPrefix(s.LocalHost, unixPrefix) {
		return s.LocalHost
	}
	return net.JoinHostPort(cmp.Or(s.LocalHost, "127.0.0.1"), strconv.Itoa(port))
}

// resolveTarget returns the destination of the main port for the manager, which needs an IP
// address. Dials resolve the name again.
func (s InterceptSpec) resolveTarget(ctx context.Context) (netip.AddrPort, error) {
	host := netip.AddrFrom4([4]byte{127, 0, 0, 1})
	if s.LocalHost != "" && !strings.HasPrefix(s.LocalHost, unixPrefix) {
		addrs, err := net.DefaultResolver.LookupNetIP(ctx, "ip", s.LocalHost)
		if err != nil {
			return netip.AddrPort{}, errs.Errorf(codes.InvalidArgument, "intercept %q: resolve local address: %w", s.Name, err)
		}
		host = addrs[0].Unmap().WithZone("")
	}
	return netip.AddrPortFrom(host, uint16(s.LocalPort)), nil
}

// request returns the request that creates the intercept.
func (s InterceptSpec) request(session string, local netip.Addr) *sessionv1.CreateInterceptRequest {
	req := &sessionv1.CreateInterceptRequest{
		SessionId: session, Name: s.Name, Namespace: s.Namespace, Workload: s.Workload, LocalAddress: local.String(),
		Wiretap: s.Wiretap || s.Catch != nil, Replace: s.Replace, Force: s.Force, Reconnect: s.Reconnect,
		Container: s.Container, Catch: s.Catch.toProto(),
	}
	if s.Lease > 0 {
		req.Lease = durationpb.New(s.Lease)
	}
	if s.hasPorts() {
		req.Ports = []*sessionv1.PortMapping{{Remote: s.Port, Local: uint32(s.LocalPort)}}
	}
	for _, p := range s.ExtraPorts {
		req.Ports = append(req.Ports, &sessionv1.PortMapping{Remote: p.Remote, Local: uint32(p.Local)})
	}
	if f := s.Filter; f.isSet() {
		req.Filter = &sessionv1.HttpFilter{Headers: f.Headers, Paths: f.Paths, Methods: f.Methods, Key: f.Key}
	}
	return req
}

// localPorts returns the only ports that nodes may have the client dial.
func (s InterceptSpec) localPorts(mainProtocol string) []portKey {
	if !s.hasPorts() || s.Catch != nil {
		return nil
	}
	keys := []portKey{{strings.ToLower(mainProtocol), uint16(s.LocalPort)}}
	for _, p := range s.ExtraPorts {
		_, protocol, _ := strings.Cut(p.Remote, "/")
		keys = append(keys, portKey{cmp.Or(strings.ToLower(protocol), "tcp"), uint16(p.Local)})
	}
	return keys
}
