//go:build linux

package bench

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/url"
	"path/filepath"
	"time"

	"k8s.io/client-go/tools/clientcmd"

	"trivet/internal/sys/netns"
	"trivet/test/kit/kubetest"
	"trivet/test/kit/netsim"
)

const (
	// maxRoundTrips is the target for "trivet run" with a cached login.
	maxRoundTrips = 12
	// nearRTT and farRTT are both long enough to hide local work behind the network.
	nearRTT, farRTT = 200 * time.Millisecond, 400 * time.Millisecond
	// checkVolumes fails unless the command has the three volumes of benchWorkload.
	checkVolumes = "test -s /etc/web-config/key -a -s /etc/web-secret/key -a -s /var/run/secrets/kubernetes.io/serviceaccount/token"
)

// measureRoundTrips derives the sequential round trips of "trivet run" from the slope of its
// duration against the round-trip time to the API server.
func (b *kubernetesBench) measureRoundTrips(ctx context.Context) error {
	if b.Runs <= 0 {
		return nil
	}
	kubeconfig := filepath.Join(b.home, "kubeconfig-far")
	link, err := b.linkAPIServer(ctx, kubeconfig)
	if err != nil {
		return err
	}
	defer link.Close()
	run := func(rtt time.Duration) (seconds float64, err error) {
		link.Reset(rtt)
		cmd := b.command(ctx, "run", "web", "--kubeconfig", kubeconfig, "--", "/bin/sh", "-c", checkVolumes)
		start := time.Now()
		if err := b.cluster.Net(kubetest.Laptop).Do(cmd.Run); err != nil {
			return 0, fmt.Errorf("trivet run: %w", err)
		}
		seconds = time.Since(start).Seconds()
		fmt.Fprintf(b.Progress, "run at %s: %.2f s, at most %d round trips\n", rtt, seconds, link.RoundTrips())
		return seconds, nil
	}
	if _, err := run(0); err != nil { // logs in
		return err
	}
	var slopes []float64
	for range b.Runs {
		near, err := run(nearRTT)
		if err != nil {
			return err
		}
		far, err := run(farRTT)
		if err != nil {
			return err
		}
		slopes = append(slopes, (far-near)/(farRTT-nearRTT).Seconds())
	}
	got := b.res.Add("cached login", "trivet run", "round trips", slopes).Median
	b.res.Targets = append(b.res.Targets, Target{
		Name: "trivet run: sequential round trips, median", Want: fmt.Sprint("<= ", maxRoundTrips), Got: got, Met: got <= maxRoundTrips,
	})
	link.Reset(farRTT)
	return b.measureExec(ctx, kubeconfig)
}

// measureExec times "trivet exec" in a session that is farRTT away from its cluster. A command
// that takes less than that has made no round trip.
func (b *kubernetesBench) measureExec(ctx context.Context, kubeconfig string) (err error) {
	run := func(args ...string) error {
		if err := b.cluster.Net(kubetest.Laptop).Do(b.command(ctx, args...).Run); err != nil {
			return fmt.Errorf("trivet %s: %w", args[0], err)
		}
		return nil
	}
	if err := run("run", "web", "--kubeconfig", kubeconfig, "--detach"); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, run("stop")) }()
	var samples []float64
	for range b.Runs {
		start := time.Now()
		if err := run("exec", "--", "/bin/sh", "-c", checkVolumes); err != nil {
			return err
		}
		samples = append(samples, time.Since(start).Seconds()*1000)
	}
	row := b.res.Add("session", "trivet exec", "ms", samples)
	b.addLimit("trivet exec: median ms, against one round trip", row.Median, farRTT.Seconds()*1000)
	return nil
}

// linkAPIServer writes a kubeconfig with which the developer reaches the API server through
// the returned link.
func (b *kubernetesBench) linkAPIServer(ctx context.Context, path string) (*netsim.Link, error) {
	config, err := clientcmd.LoadFromFile(filepath.Join(b.home, "kubeconfig"))
	if err != nil {
		return nil, err
	}
	cluster := config.Clusters[config.Contexts[config.CurrentContext].Cluster]
	server, err := url.Parse(cluster.Server)
	if err != nil {
		return nil, err
	}
	ln, err := netns.Listen(ctx, b.cluster.Net(kubetest.Laptop), "tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	link := netsim.NewLink(ln, func() (net.Conn, error) { return b.cluster.Dialer(kubetest.Laptop)(ctx, "tcp", server.Host) })
	cluster.Server, cluster.TLSServerName = "https://"+ln.Addr().String(), server.Hostname()
	if err := clientcmd.WriteToFile(*config, path); err != nil {
		link.Close()
		return nil, err
	}
	return link, nil
}
