package run

import (
	"context"
	"fmt"

	"github.com/spf13/pflag"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/output/render"
	"trivet/local/network"
)

// proxyOptions holds the flags that both commands have.
type proxyOptions struct {
	also, never []string
	rules       network.Rules // set by validate
	hosts       hostsMode
	// destinations is also without ports. validate sets it.
	destinations []string
}

func (o *proxyOptions) addFlags(f *pflag.FlagSet) {
	f.StringSliceVar(&o.also, "also-proxy", nil,
		"Also reach these `destinations` through the pod: addresses, subnets, domains or HOST:PORT")
	f.StringSliceVar(&o.never, "never-proxy", nil, "Reach these `destinations` directly from this machine, never through the pod")
}

func (o *proxyOptions) validate() (err error) {
	const hint = "use values such as 10.20.0.0/16 or db.example.com; only a name in --also-proxy may have a port"
	o.destinations = o.hosts.takePorts(o.also)
	o.rules.Also, err = network.ParseDestinations(o.destinations)
	if err != nil {
		return render.Usagef("invalid --also-proxy: %w", err).WithHint(hint)
	}
	o.rules.Never, err = network.ParseDestinations(o.never)
	if err != nil {
		return render.Usagef("invalid --never-proxy: %w", err).WithHint(hint)
	}
	return nil
}

// openPod returns a pod that lasts for as long as the user may connect from it.
func openPod(ctx context.Context, a *cli.App, pool *client.Pool, opts client.PodOptions) (*client.Pod, error) {
	ctx, cancel := a.Timeout(ctx)
	defer cancel()
	opts.Required = client.VerbConnect
	return pool.OpenPod(ctx, opts)
}

// reportMoves returns an OnStatus function that reports all changes after the first pod. A
// move needs no action, so it is only a note. The end of an outage goes to recovered.
func reportMoves(warn, recovered, note func(error)) func(client.PortStatus) {
	reached, down, outages := false, false, 0
	return func(s client.PortStatus) {
		switch {
		case !reached:
			reached = s.Err == nil
		case s.Err != nil && down:
			note(s.Err) // the same outage with another cause
		case s.Err != nil:
			down, outages = true, outages+1
			warn(network.Explain(s.Err, "the cluster is unreachable").WithSubject(fmt.Sprint("outage ", outages)))
		case down:
			down = false
			recovered(fmt.Errorf("the cluster is reachable again, through pod %s", s.Pod))
		default:
			note(fmt.Errorf("new connections are made from pod %s on %s", s.Pod, s.Node))
		}
	}
}

// listClusterNames returns the entries of no_proxy for what pod reaches. Without an answer
// from the servers, it lacks only the short names of Services.
func (o *proxyOptions) listClusterNames(ctx context.Context, a *cli.App, pool *client.Pool, pod *client.Pod) []string {
	ctx, cancel := a.Timeout(ctx)
	defer cancel()
	var services client.Hosts
	_ = pool.WatchHosts(ctx, pod.Network().Namespace, func(h client.Hosts) {
		services = h
		cancel()
	})
	return append(network.ListClusterNames(pod.Network(), services), o.destinations...)
}
