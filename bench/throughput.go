//go:build linux

package bench

import (
	"context"
	"fmt"
	"io"
	"slices"
	"time"
)

// Throughput is a short form of [Tunnel]: the rates of bulk transfers and of HTTP requests
// through the trivet binary exe, and through the other tunnels that are installed.
func Throughput(ctx context.Context, exe string, progress io.Writer) (*Result, error) {
	const rounds, window = 5, time.Second
	bulk := tunnelSuite{
		name: "bulk transfers", rootless: true, direct: true, others: otherTunnels, metrics: []column{{metricRate, "Gbit/s"}},
		cases: []tunnelCase{
			{name: "One stream to the laptop", load: sendBulk(1, inbound, window)},
			{name: "One stream from the laptop", load: sendBulk(1, outbound, window)},
		},
	}
	requests := tunnelSuite{
		name: "HTTP requests", rootless: true, direct: true, others: otherTunnels, metrics: []column{{metricRate, "requests/s"}},
		nginx: true, programs: []string{"nginx", "wrk"},
		cases: []tunnelCase{{"HTTP on 64 connections", runWrk(window, "-c64"), []targetSpec{noFailures, noFailures.of(subjectDirect)}}},
	}
	installed := func(subject string) bool { return missingProgram(subjectPrograms[subject]...) == "" }
	if !slices.ContainsFunc(otherTunnels, installed) {
		// A rate says little without another from the same machine.
		bulk.others = append([]string{subjectTCP}, otherTunnels...)
	}

	res, err := TunnelOptions{Exe: exe, Rounds: rounds, Progress: progress, brief: true}.run(ctx, []tunnelSuite{bulk, requests})
	if err != nil {
		return nil, err
	}
	for _, t := range res.Targets {
		if !t.Met {
			res.Note("%s: up to %.0f requests in a round, which the rate does not count", t.Name, t.Got)
		}
	}
	res.Targets = []Target{} // the notes cover them
	legend := fmt.Sprintf("%q passes through a server's relay; %q goes from node to laptop, like the other tunnels", subjectTrivet, subjectDirect)
	res.Notes = slices.Insert(res.Notes, 0, legend)
	return res, nil
}
