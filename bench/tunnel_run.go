//go:build linux

package bench

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"trivet/dev/devenv"
	"trivet/dev/launch"
	"trivet/internal/sys/netns"
)

const (
	metricInboundRate = "inbound rate"
	metricRunRatio    = "ratio to inbound"
	// downloadPort is the pod's port for the inbound download.
	downloadPort = 9001
)

// runSuites measures "trivet run". mebibytes is the size of a download.
func runSuites(mebibytes int) []tunnelSuite {
	return []tunnelSuite{{
		name: "run", programs: []string{"curl"},
		metrics: []column{{metricDuration, "s"}, {metricRate, "Gbit/s"}, {metricInboundRate, "Gbit/s"}, {metricRunRatio, ""}},
		cases: []tunnelCase{
			{"run, start", timeRunStart, []targetSpec{atMost(metricDuration, 0.5)}},
			{"run, download", compareDownloads(mebibytes), []targetSpec{atLeast(metricRunRatio, 0.5)}},
		},
	}, modesSuite(mebibytes)}
}

// runForNumber runs a CLI command on the sample and returns the number that its child
// prints after "result=".
func (t *testbed) runForNumber(ctx context.Context, subcommand string, child ...string) (n float64, err error) {
	flags := []string{devenv.SampleName, "--via", "relay", "--"}
	out, err := t.localHost.run(ctx, "env", slices.Concat([]string{t.config, t.exe}, strings.Fields(subcommand), flags, child)...)
	if err != nil {
		return 0, err
	}
	_, result, _ := strings.Cut(out, "result=")
	if _, err := fmt.Sscan(result, &n); err != nil {
		return 0, fmt.Errorf("parse output %q: %w", out, err)
	}
	return n, nil
}

// timeRunStart measures the time until the command is running.
func timeRunStart(ctx context.Context, t *testbed) (measurement, error) {
	start := time.Now()
	running, err := t.runForNumber(ctx, "run", "date", "+result=%s.%N")
	return measurement{metricDuration: running - float64(start.UnixMicro())/1e6}, err
}

// compareDownloads runs curl against the same server in the pod and behind an intercept.
func compareDownloads(mebibytes int) tunnelLoad {
	return func(ctx context.Context, t *testbed) (measurement, error) {
		podIP := netip.MustParseAddrPort(t.entry).Addr().String()
		inPod, err := t.listenInSample(podIP)
		if err != nil {
			return nil, err
		}
		defer serveZeros(inPod, mebibytes)()
		local, err := t.localHost.loopback().listen()
		if err != nil {
			return nil, err
		}
		defer serveZeros(local, mebibytes)()
		download := func(subcommand, address string) (float64, error) {
			speed, err := t.runForNumber(ctx, subcommand,
				"curl", "-fsS", "--noproxy", "*", "-o", "/dev/null", "-w", `result=%{speed_download}\n`, address)
			return speed * 8 / 1e9, err
		}
		out, outErr := download("run --network namespace", inPod.Addr().String())
		intercept := fmt.Sprintf("intercept --name download --all --port %d:%d", local.Addr().(*net.TCPAddr).Port, downloadPort)
		in, inErr := download(intercept, fmt.Sprint(podIP, ":", downloadPort))
		return measurement{metricRate: out, metricInboundRate: in, metricRunRatio: out / in}, errors.Join(outErr, inErr)
	}
}

func (t *testbed) listenInSample(ip string) (net.Listener, error) {
	pids, err := findChildren(t.devPID, "sample")
	if err != nil {
		return nil, err
	}
	cmdline, err := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pids[0]))
	if err != nil {
		return nil, err
	}
	args := strings.Split(string(cmdline), "\x00")
	ns, err := netns.Open(args[slices.Index(args, "--netns")+1])
	if err != nil {
		return nil, err
	}
	defer ns.Close()
	return launch.Listen(ns, ip)
}

func serveZeros(ln net.Listener, mebibytes int) (stop func()) {
	block := make([]byte, 1<<20)
	server := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Length", strconv.Itoa(mebibytes*len(block)))
		for range mebibytes {
			_, _ = w.Write(block) // curl reports a short body
		}
	})}
	go func() { _ = server.Serve(ln) }() // ends with Close
	return func() { _ = server.Close() }
}
