package run

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/pflag"
	"google.golang.org/grpc/codes"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/render"
	"trivet/local/network"
)

// proxyOptions holds the flags that both commands have.
type proxyOptions struct {
	also, never []string
	rules       network.Rules // set by validate
	hosts       hostsMode
}

func (o *proxyOptions) addFlags(f *pflag.FlagSet) {
	f.StringSliceVar(&o.also, "also-proxy", nil, "Also reach these `destinations` through the pod: addresses, subnets, domains or HOST:PORT")
	f.StringSliceVar(&o.never, "never-proxy", nil, "Always reach these `destinations` from this machine")
}

func (o *proxyOptions) validate() (err error) {
	const hint = "use values such as 10.20.0.0/16 or db.example.com; only a name in --also-proxy may have a port"
	o.rules.Also, err = network.ParseDestinations(o.hosts.takePorts(o.also))
	if err != nil {
		return render.Usagef("invalid --also-proxy: %w", err).WithHint(hint)
	}
	o.rules.Never, err = network.ParseDestinations(o.never)
	if err != nil {
		return render.Usagef("invalid --never-proxy: %w", err).WithHint(hint)
	}
	return nil
}

// checkProxyVariables returns a warning if environ names a proxy. fix is a format for the variable's name.
func checkProxyVariables(environ []string, fix string) error {
	for _, entry := range environ {
		if name, value, _ := strings.Cut(entry, "="); value != "" && slices.Contains([]string{"http_proxy", "all_proxy"}, strings.ToLower(name)) {
			return errs.Errorf(codes.FailedPrecondition, "%s is set, so programs may send requests for Services to that proxy", name).
				WithHint("list them in no_proxy, or "+fix, name)
		}
	}
	return nil
}

// openPod returns a pod from which the user may connect.
func openPod(ctx context.Context, a *cli.App, pool *client.Pool, opts client.PodOptions) (*client.Pod, error) {
	ctx, cancel := a.Timeout(ctx)
	defer cancel()
	pod, err := pool.OpenPod(ctx, opts)
	if err != nil {
		return nil, err
	}
	if err := pod.Check(client.VerbConnect); err != nil {
		pod.Close()
		return nil, err
	}
	return pod, nil
}

// reportMoves returns an OnStatus function that reports all changes after the first pod. A
// move needs no action, so it is only a note unless it ends an outage.
func reportMoves(warn, note func(error)) func(client.PortStatus) {
	reached, report := false, note
	return func(s client.PortStatus) {
		switch {
		case !reached:
			reached = s.Err == nil
		case s.Err != nil:
			warn(network.Explain(s.Err, "the cluster is unreachable"))
			report = warn
		default:
			report(fmt.Errorf("new connections are made from pod %s on %s", s.Pod, s.Node))
			report = note
		}
	}
}
