//go:build linux

package bench

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"trivet/dev/devenv"
	"trivet/test/kit/dockertest"
)

const (
	metricDockerRate  = "--docker rate"
	metricHostsRate   = "--hosts rate"
	metricDockerRatio = "--docker ratio"
	metricHostsRatio  = "--hosts ratio"
)

// modesSuite compares a download in the other modes of "trivet run" with one in namespaces.
func modesSuite(mebibytes int) tunnelSuite {
	return tunnelSuite{
		name: "modes", programs: append([]string{"curl"}, dockertest.Programs...),
		metrics: []column{
			{metricRate, "Gbit/s"},
			{metricDockerRate, "Gbit/s"},
			{metricHostsRate, "Gbit/s"},
			{metricDockerRatio, ""},
			{metricHostsRatio, ""},
		},
		cases: []tunnelCase{{
			name: "run, modes", load: compareModes(mebibytes),
			targets: []targetSpec{atLeast(metricDockerRatio, 0.5).asRatio(), atLeast(metricHostsRatio, 0.5).asRatio()},
		}},
	}
}

// compareModes runs the same curl against the same server in the pod.
func compareModes(mebibytes int) tunnelLoad {
	return func(ctx context.Context, t *testbed) (_ measurement, err error) {
		ln, err := t.listenInSample(netip.MustParseAddrPort(t.entry).Addr().String())
		if err != nil {
			return nil, err
		}
		defer serveZeros(ln, mebibytes)()
		engine, err := dockertest.Launch(ctx)
		if err != nil {
			return nil, err
		}
		defer func() { err = errors.Join(err, engine.Stop()) }()
		// The machine's hosts file stays as it is.
		hostsFile := filepath.Join(t.dir, "hosts")
		if err := os.WriteFile(hostsFile, []byte("127.0.0.1 localhost\n"), 0o644); err != nil {
			return nil, err
		}
		address := fmt.Sprint(devenv.SampleName, ":", ln.Addr().(*net.TCPAddr).Port)
		curl := []string{"curl", "-fsS", "--noproxy", "*", "-o", "/dev/null", "-w", `result=%{speed_download}\n`, address}
		m := measurement{}
		for metric, args := range map[string][]string{
			metricRate:       append([]string{"--network", "namespace", "--"}, curl...),
			metricDockerRate: append([]string{"--docker", "--"}, dockertest.RunArgs(curl...)...),
			// The pod does not declare the port.
			metricHostsRate: append([]string{"--network", "hosts", "--also-proxy", address, "--"}, curl...),
		} {
			out, err := t.localHost.run(ctx, "unshare", slices.Concat(
				[]string{"--mount", "sh", "-ec", `mount --bind "$0" /etc/hosts; exec env "$@"`, hostsFile, t.config}, engine.Env,
				[]string{t.exe, "run", devenv.SampleName, "--via", "relay"}, args)...)
			if err != nil {
				return nil, err
			}
			var speed float64
			_, result, _ := strings.Cut(out, "result=")
			if _, err := fmt.Sscan(result, &speed); err != nil {
				return nil, fmt.Errorf("parse output %q: %w", out, err)
			}
			m[metric] = speed * 8 / 1e9
		}
		m[metricDockerRatio], m[metricHostsRatio] = m[metricDockerRate]/m[metricRate], m[metricHostsRate]/m[metricRate]
		return m, nil
	}
}
