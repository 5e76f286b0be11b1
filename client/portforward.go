package client

import (
	"cmp"
	"context"
	"net"
	"slices"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/tunnel"
	"trivet/tunnel/carrier"
)

// podWaitTimeout is how long [Pod.ProxyPort] holds a connection while no pod is reachable.
const podWaitTimeout = 15 * time.Second

// PortStatus reports whether a forwarded port works.
type PortStatus struct {
	// Port is an element of PodOptions.Ports.
	Port string
	// Pod and Node receive new connections. They are empty if no pod is reachable.
	Pod, Node string
	// Err is nil if the pod is reachable and listens on the port.
	Err error
}

// DialPort opens a connection to one of PodOptions.Ports, waiting while no pod is
// reachable. It does not wait for the node's response: if the pod refuses the
// connection, Read and Write return that error. The result has a CloseWrite method.
func (p *Pod) DialPort(ctx context.Context, port string) (net.Conn, error) {
	st, err := p.openPort(ctx, port)
	if err != nil {
		return nil, err
	}
	return st, nil
}

// ProxyPort connects conn to port and copies data, half closes and resets until both
// directions have ended or ctx is done. It closes conn. A reset by either application
// is not an error.
func (p *Pod) ProxyPort(ctx context.Context, conn net.Conn, port string) error {
	openCtx, cancel := context.WithTimeout(ctx, podWaitTimeout)
	st, err := p.openPort(openCtx, port)
	cancel()
	if err != nil {
		tunnel.Reset(conn)
		return err
	}
	if err := carrier.Splice(ctx, st, conn); errs.Reason(err) != tunnel.ReasonDisconnected {
		return err
	}
	return nil
}

func (p *Pod) openPort(ctx context.Context, port string) (*carrier.Stream, error) {
	if !slices.Contains(p.opts.Ports, port) {
		return nil, errs.Errorf(codes.InvalidArgument, "port %q is not one of the forwarded ports %v", port, p.opts.Ports)
	}
	return p.open(ctx, func(pod *carrierv1.GrantedPod) *carrierv1.Open { return podPortRequest(pod, port, false) })
}

func podPortRequest(pod *carrierv1.GrantedPod, port string, dryRun bool) *carrierv1.Open {
	return &carrierv1.Open{Target: &carrierv1.Open_PodPort{PodPort: &carrierv1.PodPort{
		Grant:  pod.GetGrant(),
		Port:   cmp.Or(pod.GetPorts()[port], port),
		DryRun: dryRun,
	}}}
}
