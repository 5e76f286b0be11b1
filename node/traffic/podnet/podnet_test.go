package podnet

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"
	"golang.org/x/sys/unix"

	"trivet/internal/fairshare"
	"trivet/internal/sys/netns"
	"trivet/node/workload"
	"trivet/test/kit/dnstest"
	"trivet/test/kit/netnstest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func writeFile(t *testing.T, dir, name, text string) location {
	t.Helper()
	if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return location{root: dir, path: name}
}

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
		pod:       &workload.Pod{Net: workload.Net{Path: ns.Path}},
		hosts:     []location{{root: dir, path: "missing"}, writeFile(t, dir, "hosts", "10.1.1.1 app App.shop # db.shop\nfe80::1%eth0 app\n::ffff:10.1.1.2\tapp\n")},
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

func TestOpenStaysInRoot(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	root := filepath.Join(dir, "root")
	if err := os.MkdirAll(root, 0o700); err != nil {
		t.Fatal(err)
	}
	secret := writeFile(t, dir, "secret", "10.1.1.1 secret\n")
	if err := os.Symlink(filepath.Join(secret.root, secret.path), filepath.Join(root, "link")); err != nil {
		t.Fatal(err)
	}
	if err := os.Symlink("../secret", filepath.Join(root, "up")); err != nil {
		t.Fatal(err)
	}
	if err := unix.Mkfifo(filepath.Join(root, "pipe"), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{"link", "up", "pipe", ".", "none"} {
		if f, err := (location{root: root, path: name}).open(t.Context(), nil, ""); err == nil {
			text, _ := io.ReadAll(io.NewSectionReader(f, 0, maxFile))
			f.Close()
			t.Errorf("open(%s) succeeded and read %q, want an error", name, text)
		}
	}
}

func FuzzPodFiles(f *testing.F) {
	f.Add("nameserver 10.0.0.1\nnameserver ::1 x\n", "a")
	f.Add("10.0.0.1 a b # c\n", "b")
	f.Fuzz(func(t *testing.T, text, name string) {
		ips, _ := parseHosts(strings.NewReader(text), func(host string) bool { return host == name })
		for _, ip := range ips {
			if !ip.IsValid() || ip.Zone() != "" || ip.Is4In6() {
				t.Errorf("%v", ip)
			}
		}
		conf := parseResolvConf(strings.NewReader(text))
		if len(conf.Servers) > maxResolvers || len(conf.Search) > maxSearch {
			t.Errorf("%d name servers and %d search domains", len(conf.Servers), len(conf.Search))
		}
		for _, server := range conf.Servers {
			if ip, err := netip.ParseAddr(server); err != nil || ip.Zone() != "" {
				t.Errorf("name server %q", server)
			}
		}
	})
}

func TestSpecialFilesAreNotOpened(t *testing.T) {
	dir := t.TempDir()
	// An attempt to open a socket fails with ENXIO, which would show in the error.
	if err := unix.Mknod(dir+"/hosts", unix.S_IFSOCK|0o600, 0); err != nil {
		t.Fatal(err)
	}
	for _, p := range []location{{root: dir, path: "hosts"}, {root: "/", path: "proc/version"}} {
		if _, err := p.open(t.Context(), nil, ""); err == nil || !strings.Contains(err.Error(), "not a regular file") {
			t.Errorf("open(%s) = %v, want a refusal", p.path, err)
		}
	}
}

func TestHugeFilesAreNotRetained(t *testing.T) {
	file := []location{writeFile(t, t.TempDir(), "both", strings.Repeat("nameserver ::1\n::1 a\n", 40_000))}
	n := Network{hosts: file, resolvers: file}
	ips, _ := n.LookupHosts(t.Context(), "a")
	if hosts, servers := len(ips), cap(n.ReadResolvConf(t.Context()).Servers); hosts != maxHostAddresses || servers > maxResolvConf {
		t.Errorf("retained %d addresses and %d name servers", hosts, servers)
	}
}

func TestReadingFilesIsCharged(t *testing.T) {
	n := Network{hosts: []location{writeFile(t, t.TempDir(), "hosts", strings.Repeat("::1 a\n", 100_000)+"::2 b\n")}}
	synctest.Test(t, func(t *testing.T) {
		account := fairshare.NewPool(fairshare.Cost{}, 1e-6).Open("mallory")
		ctx, cancel := context.WithTimeout(fairshare.NewContext(t.Context(), account), time.Minute)
		defer cancel()
		first, _ := n.LookupHosts(ctx, "b")
		if second, _ := n.LookupHosts(ctx, "b"); len(first) != 1 || len(second) != 0 {
			t.Errorf("found %v and then %v, want the second lookup to wait for the first to be paid for", first, second)
		}
	})
}
