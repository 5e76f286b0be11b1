//go:build linux

package podstream

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"strconv"
	"syscall"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/node/traffic/podnet"
	"trivet/node/workload"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/tunnel"
	"trivet/tunnel/carrier"
)

// serveDial connects a stream to an address from inside its pod.
func (s *Server) serveDial(ctx context.Context, r podRequest, req *carrierv1.PodDial) error {
	to := r.admission.GetDestination()
	alreadyHeld := to.GetNamespace() == r.pod.Namespace && to.GetName() == r.pod.Workload
	if to != nil && !alreadyHeld {
		release, err := s.acquireLease(r.stream, to.GetNamespace(), to.GetName(), carrier.VerbConnect)
		if err != nil {
			return err
		}
		defer release()
	}
	route := newAccess(r.stream, r.pod.Namespace, r.pod.Workload, carrier.VerbConnect)
	route.Destination, route.External = req.GetAddress(), to.GetNamespace() == ""
	release, err := s.cfg.Leases.Hold(route, r.stream.Reset)
	if err != nil {
		return err
	}
	defer release()
	conn, err := s.dialFromPod(ctx, r, req)
	if err != nil {
		return err
	}
	if req.GetUdp() {
		conn = carrier.NewDatagrams(conn, tunnel.IdleUDP)
	}
	s.splice(ctx, r.pod, r.stream, conn)
	return nil
}

func (s *Server) dialFromPod(ctx context.Context, r podRequest, req *carrierv1.PodDial) (net.Conn, error) {
	to, err := netip.ParseAddrPort(req.GetAddress())
	if err != nil {
		return nil, err
	}
	network := "tcp"
	if req.GetUdp() {
		network = "udp"
	} else if to.Addr().IsLoopback() {
		return s.dialLoopback(ctx, r.pod, to.Port(), req)
	}
	if r.admission.GetDestination().GetNamespace() == "" && !hasOwnNetwork(r.pod) {
		return nil, errs.New(codes.PermissionDenied, reasonBadPort,
			"pod %s uses the host network, from which only pods and Services may be reached", r.pod.Name)
	}
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	via := to
	if network == "tcp" && !podnet.Of(r.pod).HasNamespace() {
		via = s.findProxy(r.admission.GetDestination(), to)
	}
	conn, err := podnet.Of(r.pod).DialContext(ctx, network, via.String())
	if err == nil {
		return conn, nil
	}
	// The namespace path in err means nothing to the user.
	if errno, ok := errors.AsType[syscall.Errno](err); ok {
		err = errno
	} else if e, ok := errors.AsType[net.Error](err); ok && e.Timeout() {
		err = syscall.ETIMEDOUT
	}
	e := errs.New(codes.Unavailable, tunnel.ReasonRejected, "connect to %s from pod %s: %w", to, r.pod.Name, err)
	// Network plug-ins enforce a policy by dropping packets, and a Service without endpoints refuses.
	if errors.Is(err, syscall.ETIMEDOUT) && r.pod.Kubernetes {
		e = e.WithHint("a likely cause is a NetworkPolicy that denies this pod's egress, or the destination's ingress from this pod")
	}
	return nil, e
}

// dialLoopback connects to a TCP port of the pod itself.
func (s *Server) dialLoopback(ctx context.Context, pod *workload.Pod, port uint16, req *carrierv1.PodDial) (net.Conn, error) {
	t, err := resolveTarget(pod, strconv.Itoa(int(port)))
	if err != nil {
		return nil, err
	}
	defer t.close()
	if req.GetBypassIntercepts() {
		t.bypass, err = s.cfg.Bypass(ctx, pod.UID)
		if err != nil {
			return nil, err
		}
	}
	return t.dial(ctx)
}

// findProxy returns the address on which this node's proxy backend serves a TCP port of a
// workload's pod. For any other destination, it returns to.
func (s *Server) findProxy(owner *carrierv1.Workload, to netip.AddrPort) netip.AddrPort {
	set, _ := s.cfg.Workloads()
	for _, w := range set.Workloads {
		if w.Namespace != owner.GetNamespace() || w.Name != owner.GetName() {
			continue
		}
		for _, pod := range w.Pods {
			port, _ := findPort(pod, strconv.Itoa(int(to.Port())))
			if pod.IP == to.Addr() && !pod.Net.Known() && port.Listen.IsValid() {
				return port.Listen
			}
		}
	}
	return to
}

// hasOwnNetwork reports whether pod is isolated from the node's network.
func hasOwnNetwork(pod *workload.Pod) bool {
	if pod.Net.Path == "" || pod.Net.Host {
		return false
	}
	ns, _ := openUnlessHost(pod.Net) // nil on failure
	return ns != nil && ns.Close() == nil
}
