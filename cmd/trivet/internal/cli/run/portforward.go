package run

import (
	"context"
	"errors"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/render"
	"trivet/internal/retry"
)

// NewPortForwardCommand returns the "trivet port-forward" command.
func NewPortForwardCommand(a *cli.App) *cobra.Command {
	var addresses []string
	var route client.Route
	cmd := &cobra.Command{
		Use:   "port-forward WORKLOAD [LOCAL:]REMOTE...",
		Short: "Forward local ports to a workload",
		Long: `Forward local TCP ports to a pod of a workload until interrupted.

WORKLOAD is a name, or KIND/NAME such as deploy/web. With svc/NAME, REMOTE is a
port of that Service.

REMOTE is a port number or the name of a container port. LOCAL defaults to the
same number. For ":REMOTE" and for a name alone, a free local port is chosen.

Open connections survive the loss of a server. When the pod is restarted or
replaced, new connections go to its successor.`,
		Example: `  trivet port-forward postgres 5432
  trivet port-forward -n shop checkout 8080:http :9090
  trivet port-forward --listen 0.0.0.0 svc/web 8888:80`,
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) < 2 {
				return render.Usagef("port-forward requires a workload and at least one port").WithHint("for example: trivet port-forward web 8080:80")
			}
			return nil
		},
		ValidArgsFunction: cli.CompleteFirstArg(a.CompleteWorkloads()),
		RunE: func(cmd *cobra.Command, args []string) error {
			if format := a.Printer().Format; format.Structured() && format != render.JSONL {
				return render.Usagef("port-forward does not support -o %s", format).WithHint("use -o jsonl")
			}
			listeners, err := listenAll(addresses, args[1:])
			defer closeAll(listeners)
			if err != nil {
				return err
			}
			return run(cmd.Context(), a, client.PortForwardOptions{Workload: args[0], Route: route}, listeners)
		},
	}
	cmd.Flags().StringSliceVar(&addresses, "listen", []string{localhost}, "IP `addresses` to listen on; localhost means 127.0.0.1 and ::1")
	cli.AddRouteFlag(cmd, &route)
	return cmd
}

// run forwards connections until ctx is done or access is revoked.
func run(ctx context.Context, a *cli.App, opts client.PortForwardOptions, listeners []listener) error {
	c, err := a.Context()
	if err != nil {
		return err
	}
	r := &reporter{printer: a.Printer(), now: a.Now, listeners: listeners}
	opts.Namespace, opts.OnStatus = c.Namespace, r.printStatus
	for _, ln := range listeners {
		if !slices.Contains(opts.Ports, ln.remote) {
			opts.Ports = append(opts.Ports, ln.remote)
		}
	}
	startCtx, cancelStart := a.Timeout(ctx)
	defer cancelStart()
	pool, err := a.Dial(startCtx)
	if err != nil {
		return err
	}
	defer pool.Close()
	forward, err := pool.PortForward(startCtx, opts)
	if err != nil {
		return err
	}
	defer forward.Close()

	var wg sync.WaitGroup
	defer wg.Wait()
	defer closeAll(listeners)
	for _, ln := range listeners {
		wg.Go(func() { serve(ctx, ln, forward, r) })
	}
	select {
	case <-ctx.Done():
		return cli.ExitStatus(render.ExitCode(context.Cause(ctx)))
	case <-forward.Done():
		return forward.Err()
	}
}

// serve forwards connections until ln is closed, and waits for them to end.
func serve(ctx context.Context, ln listener, forward *client.PortForward, r *reporter) {
	var wg sync.WaitGroup
	defer wg.Wait()
	for {
		conn, err := ln.Accept()
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err != nil {
			r.printFailure(ln, err)
			_ = retry.Sleep(ctx, time.Second) // probably out of descriptors
			continue
		}
		wg.Go(func() {
			if err := forward.Proxy(ctx, conn, ln.remote); err != nil && ctx.Err() == nil && forward.Err() == nil {
				r.printFailure(ln, err)
			}
		})
	}
}
