package intercept

import (
	"cmp"
	"context"
	"os/signal"
	"strconv"
	"strings"
	"syscall"

	"google.golang.org/grpc/codes"

	"trivet/client"
	"trivet/internal/errs"
	"trivet/internal/render"
	"trivet/local/network"
	"trivet/tunnel"
)

// parsePodPorts parses values of the form [LOCAL:]PORT[/PROTOCOL].
func parsePodPorts(values []string) (ports []network.PodPort, err error) {
	for _, value := range values {
		numbers, protocol, _ := strings.Cut(strings.ToLower(value), "/")
		first, second, _ := strings.Cut(numbers, ":")
		local, localErr := strconv.ParseUint(first, 10, 16)
		remote, remoteErr := strconv.ParseUint(cmp.Or(second, first), 10, 16)
		p := network.PodPort{Network: cmp.Or(protocol, "tcp"), Local: uint16(local), Remote: uint16(remote)}
		if localErr != nil || remoteErr != nil || local == 0 || remote == 0 || (p.Network != "tcp" && p.Network != "udp") {
			return nil, render.Usagef("invalid --to-pod %s", value).WithHint("use [LOCAL:]PORT[/UDP], such as 5432, 15432:5432 or 8125/UDP")
		}
		ports = append(ports, p)
	}
	return ports, nil
}

// forwardPodPorts serves --to-pod until the job ends.
func (rt *Runtime) forwardPodPorts(ctx context.Context) error {
	ports, err := parsePodPorts(rt.options.toPod)
	if len(ports) == 0 {
		return err
	}
	pod, err := rt.Pool.OpenPod(ctx, client.PodOptions{Namespace: rt.Pod.Namespace, Workload: rt.Pod.Workload, Route: rt.Pod.Route, Verbs: []client.Verb{client.VerbConnect}})
	if err != nil {
		return err
	}
	rt.Defer(pod.Close)
	warn := network.Throttle(rt.Warn)
	conns := network.NewGroup(warn)
	f := network.NewPortForwarder(pod, conns, warn)
	rt.Defer(f.Close)
	for _, p := range ports {
		if err := f.Listen(p); err != nil {
			return errs.Errorf(codes.FailedPrecondition, "--to-pod: %w", err).WithHint("choose another local port with --to-pod LOCAL:%d", p.Remote)
		}
	}
	if rt.Pod.Command {
		rt.DrainAtExit(conns, pod)
	}
	return nil
}

// DrainAtExit defers a wait until the node has the data that the command wrote to conns.
// A signal ends the wait.
func (rt *Runtime) DrainAtExit(conns *network.Group, pod *client.Pod) {
	rt.Defer(func() {
		ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM)
		defer stop()
		err := conns.Drain(ctx)
		ctx, cancel := context.WithTimeout(ctx, tunnel.DrainTimeout)
		defer cancel()
		if err = cmp.Or(err, pod.Flush(ctx)); err != nil {
			rt.undelivered = errs.Errorf(codes.DataLoss, "some of the command's last data may not have arrived: %w", err)
		}
	})
}
