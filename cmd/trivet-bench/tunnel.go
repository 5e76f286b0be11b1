//go:build linux

package main

import (
	"errors"
	"os"
	"path/filepath"

	"github.com/spf13/cobra"

	"trivet/bench"
	"trivet/bench/plaingrpc"
)

func newTunnelCommand(output, exe *string) *cobra.Command {
	o := bench.TunnelOptions{Rounds: 9, Progress: os.Stderr}
	var page string
	cmd := &cobra.Command{
		Use:   "tunnel",
		Short: "Measure intercepts end to end, beside other tunnels",
		Long: `Measure the throughput, latency and resource usage of tunnels.

Each case runs trivet with its default flags and output in network namespaces of its
own. Without root, only wrk and bulk run, on the loopback interface. The default
cases take about 20 minutes:

  wrk         HTTP requests per second on 64 connections, on one, and on new ones
  bulk        one stream in each direction
  50 ms       one stream in each direction, at an RTT of 50 ms
  API server  requests, a download and an upload on a temporary Kubernetes, also
              behind a firewall that keeps it from pods

wrk and bulk compare the relayed and the direct path with ssh -R, chisel and frp.
They also measure the Telepresence contract with a plain grpc-go client: Manager.Tunnel
with both ends on one server and on two, and Agent.Tunnel. Their baseline is a bare
grpc-go relay with the same TLS and hops. API server compares with kubectl
port-forward, and must run in the source tree.

--all adds these cases:

  idle        memory and descriptors per idle stream
  burst       3000 and 10000 simultaneous connections
  64 streams  throughput and fairness of many bulk streams
  stalled     one stream beside 32 or 500 that are not read
  link        latency beside a bulk stream at 20 Mbit/s and 40 ms RTT
  loss        one stream at 50 ms RTT and 0.1% packet loss
  filter      node CPU for requests that match none of 50 filters, against proxies
  run         start of "trivet run", and a download against an inbound one
  modes       a download with --docker and --hosts against one in namespaces

link and loss compare with plain TCP, ssh -R and chisel. ssh uses AES-GCM, as trivet does.

Cases and baselines whose programs are not installed are skipped: nginx, wrk, curl,
nft, sshd, chisel, frps, frpc, haproxy and dockerd. With five rounds or more, ratios
have a 90% confidence interval.`,
		Example: `  # Run a single case in under a minute
  trivet-bench tunnel --cases 'wrk, 64' --rounds 5

  # Compare two builds
  trivet-bench tunnel --compare ./trivet-old`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) (err error) {
			if o.Short && !cmd.Flags().Changed("rounds") {
				o.Rounds = 1
			}
			o.Exe, err = findTrivet(*exe)
			if err != nil {
				return err
			}
			res, err := bench.Tunnel(cmd.Context(), o)
			if err != nil {
				return err
			}
			err = printResult(res, *output, os.Stdout)
			if page != "" {
				err = errors.Join(err, savePage(res.Page(), page))
			}
			return err
		},
	}
	f := cmd.Flags()
	f.StringVar(&o.Dir, "dir", "", "New directory to keep logs in (default: temporary)")
	f.StringVar(&o.Compare, "compare", "", "Second trivet binary to measure in the same rounds")
	f.IntVar(&o.Rounds, "rounds", o.Rounds, "Number of measurements per case")
	f.StringArrayVar(&o.Cases, "cases", nil, "Run only cases whose name contains this string (repeatable)")
	f.BoolVar(&o.All, "all", false, "Run all cases, not only the comparisons with other tunnels")
	f.BoolVar(&o.Short, "short", false, "Run one shorter round")
	f.StringVar(&page, "report", "", "Write a page with charts to this `file`")
	return cmd
}

func newOverviewCommand(output, exe *string) *cobra.Command {
	return &cobra.Command{
		Use:   "overview FILE.html",
		Short: "Measure an intercept beside other tunnels, in about two minutes",
		Long: `Measure throughput, latency and CPU time, a request beside a download on a slow link,
the effect of readers that stall, and a stream whose server is killed. Plot them in the
terminal and in a file, which has only the picture if its name ends in .svg.
"make bench" runs this command.`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			trivet, err := findTrivet(*exe)
			if err != nil {
				return err
			}
			res, err := bench.Overview(cmd.Context(), trivet, os.Stderr)
			if err != nil {
				return err
			}
			if *output == "json" {
				err = res.JSON(os.Stdout)
			} else {
				res.Bars(os.Stdout)
			}
			suggestSudo("To add the slow link, and to measure with eBPF as in a cluster")
			return errors.Join(err, savePage(res.Page(), args[0]))
		},
	}
}

func newCheckCommand(output, exe *string) *cobra.Command {
	return &cobra.Command{
		Use:   "check BASE",
		Short: "Fail if tunnels are clearly slower than with another trivet binary",
		Long: `Run the wrk and bulk cases of "trivet-bench tunnel" on the relayed path, the direct path
and Manager.Tunnel, alternating between trivet and the binary BASE.

A rate or a CPU time is a loss if its whole confidence interval is more than 5% worse
than BASE, and is so again with new processes. Requires nginx and wrk.
"make bench-check BASE=COMMIT" builds both binaries and runs this command.`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			current, currentErr := findTrivet(*exe)
			base, baseErr := filepath.Abs(args[0])
			if err := errors.Join(currentErr, baseErr); err != nil {
				return err
			}
			res, err := bench.Check(cmd.Context(), current, base, os.Stderr)
			if res == nil {
				return err
			}
			return errors.Join(err, printResult(res, *output, os.Stdout))
		},
	}
}

// newPlainGRPCCommand returns the hidden command that runs the client and the baseline of the contract's tunnel.
func newPlainGRPCCommand() *cobra.Command {
	return &cobra.Command{
		Use: bench.PlainGRPCCommand + " PROGRAM", Hidden: true, Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error { return plaingrpc.Run(cmd.Context(), args[0]) },
	}
}

// newReverseProxyCommand returns the hidden command that runs a baseline of the filter cases.
func newReverseProxyCommand() *cobra.Command {
	return &cobra.Command{
		Use: bench.ReverseProxyCommand + " LISTEN TO", Hidden: true, Args: cobra.ExactArgs(2),
		RunE: func(cmd *cobra.Command, args []string) error {
			return bench.ReverseProxy(cmd.Context(), args[0], args[1])
		},
	}
}
