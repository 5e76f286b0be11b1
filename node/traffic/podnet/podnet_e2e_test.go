//go:build e2e

package podnet

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"testing"
	"time"

	"trivet/internal/sys/netns"
	"trivet/node/workload"
	"trivet/test/kit/dnstest"
	"trivet/test/kit/netnstest"
)

// newPod returns a pod with its own namespace, a peer namespace, and the pod's end
// of the link.
func newPod(t *testing.T) (*workload.Pod, *netnstest.Namespace, netnstest.End) {
	t.Helper()
	netnstest.Require(t)
	outside, pod := netnstest.New(t), netnstest.New(t)
	_, end := netnstest.Connect(t, outside, pod)
	return &workload.Pod{Name: "echo-0", IP: end.V4, Net: workload.Net{Path: pod.Path}}, outside, end
}

func TestDialUsesPodAddress(t *testing.T) {
	t.Parallel()
	pod, outside, end := newPod(t)
	ln, err := netns.Listen(t.Context(), outside.NS, "tcp", ":7777")
	if err != nil {
		t.Fatal(err)
	}
	defer ln.Close()
	peer := netip.AddrPortFrom(end.V4.Prev(), 7777) // the other end of the link
	c, err := Of(pod).DialContext(t.Context(), "tcp", peer.String())
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	got, err := ln.Accept()
	if err != nil {
		t.Fatal(err)
	}
	defer got.Close()
	if from := got.RemoteAddr().(*net.TCPAddr).AddrPort().Addr().Unmap(); from != end.V4 {
		t.Errorf("source = %v, want %v", from, end.V4)
	}
}

func TestListenSharesPort(t *testing.T) {
	t.Parallel()
	pod, outside, end := newPod(t)
	var listeners []*net.TCPListener
	for range 2 {
		ln, err := Of(pod).Listen(t.Context(), 9900)
		if err != nil {
			t.Fatal(err)
		}
		defer ln.Close()
		listeners = append(listeners, ln)
	}
	listeners[0].Close()
	for _, ip := range []netip.Addr{end.V4, end.V6} {
		c, err := netns.Dial(t.Context(), outside.NS, "tcp", netip.AddrPortFrom(ip, 9900).String(), nil)
		if err != nil {
			t.Fatal(err)
		}
		c.Close()
	}
	if _, err := Of(&workload.Pod{Net: workload.Net{Host: true}}).Listen(t.Context(), 9900); !errors.Is(err, ErrNoNamespace) {
		t.Errorf("Listen() on the host network = %v, want ErrNoNamespace", err)
	}
}

// startResolver serves zone in the pod.
func startResolver(t *testing.T, pod *netnstest.Namespace, zone dnstest.Zone) {
	t.Helper()
	var conn net.PacketConn
	if err := pod.NS.Do(func() (err error) {
		conn, err = net.ListenPacket("udp4", "127.0.0.1:53")
		return err
	}); err != nil {
		t.Fatal(err)
	}
	dnstest.Serve(t, conn, zone)
}

func TestLookup(t *testing.T) {
	t.Parallel()
	netnstest.Require(t)
	ns := netnstest.New(t)
	ns.SetUp(t, "lo", true)
	// Like the cluster's, this name server knows only full names.
	startResolver(t, ns, dnstest.Zone{
		"db.shop.svc.cluster.local.": {"A 10.5.5.5", "AAAA fd00::5"},
		"data.svc.cluster.local.":    {},
		"example.org.":               {"A 192.0.2.1"},
		"a.b.":                       {"A 192.0.2.2"},
		"a.b.cluster.local.":         {"A 10.5.5.6"},
		"a.b.c.":                     {"A 192.0.2.3"},
		"a.b.c.cluster.local.":       {"A 10.5.5.7"},
	})
	dir := t.TempDir()
	const conf = "nameserver 127.0.0.1\nsearch shop.svc.cluster.local svc.cluster.local cluster.local\noptions ndots:2\n"
	n := Network{
		pod: &workload.Pod{Net: workload.Net{Path: ns.Path}},
		hosts: []location{
			{root: dir, path: "missing"},
			writeFile(t, dir, "hosts", "10.1.1.1 app App.shop # db.shop\nfe80::1%eth0 app\n::ffff:10.1.1.2\tapp\n"),
		},
		resolvers: []location{{root: dir, path: "missing"}, writeFile(t, dir, "empty", "search shop\n"), writeFile(t, dir, "resolv.conf", conf)},
	}
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	const db = "[10.5.5.5 fd00::5]"
	for name, want := range map[string]string{
		"db.": db, "db.shop.": db, "db.shop.svc.": db, "db.shop.svc.cluster.local.": db,
		"example.org.": "[192.0.2.1]", "missing.shop.": "[]", "APP.": "[10.1.1.1 10.1.1.2]", "app.shop.": "[10.1.1.1]",
		// ndots decides whether the search list comes first.
		"a.b.": "[10.5.5.6]", "a.b.c.": "[192.0.2.3]",
	} {
		if got, err := n.Lookup(ctx, name, n.Candidates(t.Context(), name)); err != nil || fmt.Sprint(got) != want {
			t.Errorf("Lookup(%s) = %v, %v; want %s", name, got, err, want)
		}
	}
	// The others are a namespace, a Service, a domain in the hosts file and the cluster's own.
	for domain, want := range map[string]bool{"com.": true, "data.": false, "db.": false, "shop.": false, "local.": false} {
		if got := n.LacksDomain(ctx, domain, n.Candidates(t.Context(), domain)[:3]); got != want {
			t.Errorf("LacksDomain(%s) = %t, want %t", domain, got, want)
		}
	}
}
