//go:build e2e

package agent

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/google/go-cmp/cmp"
	"golang.org/x/sys/unix"

	"trivet/internal/sys/netns"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/test/kit/fakemanager"
	"trivet/test/kit/wait"
)

func catchAll(i *nodev1.Intercept) {
	native(i)
	i.Wiretap, i.Catch, i.TargetPort = true, &nodev1.Catch{Statuses: []string{"2xx"}}, 0
}

// wantCaught waits for the exchanges, each of which is "TARGET SOURCE", and checks that there are no others.
func (p *probedPod) wantCaught(want ...string) {
	p.t.Helper()
	var got []string
	slices.Sort(want)
	wait.Until(p.t, "the requests are caught", func() bool {
		got = nil
		for data, header := range p.client.caught.Range {
			source := netip.MustParseAddrPort(header.(*carrierv1.Caught).GetSource())
			got = append(got, strings.Fields(data.(string))[1]+" "+source.Addr().String())
		}
		return len(got) >= len(want)
	})
	slices.Sort(got)
	if diff := cmp.Diff(want, got); diff != "" {
		p.t.Errorf("caught (-want +got):\n%s", diff)
	}
	for warning := range p.client.warnings.Range {
		if strings.Contains(warning.(string), "TLS") {
			p.t.Errorf("warning: %s", warning)
		}
	}
	if n := p.client.missed.Load(); n != 0 {
		p.t.Errorf("%d requests or packets were missed", n)
	}
}

func (p *probedPod) runNft(rules string) {
	p.t.Helper()
	if out, err := exec.Command("nsenter", "--net="+p.net.Path, findProgram(p.t, "nft"), rules).CombinedOutput(); err != nil {
		p.t.Fatalf("nft: %v\n%s", err, out)
	}
}

func TestCatchLeavesOutProbes(t *testing.T) {
	p := newProbedPod(t, probedOptions{app: httpProbe(8080, "/"), sidecar: execProbe()})
	p.activate(catchAll)
	p.expect("app", p.kubelet, "POD:8080/probe", "-A", "custom")
	p.expect("app", p.kubelet, "POD6:8080/probe6")
	p.expect("app", p.exec, "localhost:8080/exec")
	p.expect("app", p.kubelet, "POD:8000/forwarded")
	p.expect("app", p.curl, "POD:8000/sidecar", "-A", "browser")
	p.wantCaught("/sidecar 127.0.0.1")
	if keys, err := p.backend.ArmedKeys(); len(keys) > 0 || err != nil || p.countStolen() > 0 {
		t.Errorf("a catch has armed %v, %v", keys, err)
	}
}

func TestCatchBesideIntercept(t *testing.T) {
	p := newProbedPod(t, probedOptions{})
	filter := func(i *nodev1.Intercept) { i.PathFilters = []string{"/mine*"} }
	p.manager.SetIntercepts(fakemanager.NewIntercept("client-1", "one", "echo", catchAll), fakemanager.NewIntercept("client-1", "two", "echo", native, filter))
	wait.Until(t, "the intercept is active", func() bool { return p.fetch(p.curl, "POD:8080/mine") == "laptop" })
	wait.Until(t, "the catch is active", func() bool {
		p.fetch(p.curl, "POD:8080/mine")
		for range p.client.caught.Range {
			return true
		}
		return false
	})
	p.expect("app", p.curl, "POD:8080/other")
	p.expect("app", p.curl, "POD6:8080/other6")
	p.expect("laptop", p.curl, "POD:8080/mine/last")
	var others []string
	wait.Until(t, "the requests are caught", func() bool {
		others = nil
		for data, header := range p.client.caught.Range {
			source := netip.MustParseAddrPort(header.(*carrierv1.Caught).GetSource()).Addr()
			if source == p.end.V4 || source == p.end.V6 {
				t.Fatalf("the node's own connection was caught: %q", data)
			}
			if target := strings.Fields(data.(string))[1]; target != "/mine" {
				others = append(others, target)
			}
		}
		return len(others) == 3
	})
}

// A mesh's proxy gets the packets that have the application's port, and repeats the requests over loopback.
func TestCatchBehindMesh(t *testing.T) {
	for name, rule := range map[string]string{
		"REDIRECT": `type nat hook prerouting priority -100; }; add rule inet t c iifname != "lo" tcp dport 8080 redirect to :15006`,
		"TPROXY":   `type filter hook prerouting priority -150; }; add rule inet t c iifname != "lo" tcp dport 8080 tproxy to :15006`,
	} {
		t.Run(name, func(t *testing.T) {
			p := newProbedPod(t, probedOptions{})
			p.startMeshProxy(name == "TPROXY")
			p.runNft("add table inet t; add chain inet t c { " + rule)
			p.activate(catchAll)
			p.expect(curlFailed, p.curl, "https://POD:8080/")
			p.expect("app", p.curl, "POD:8080/four")
			p.expect("app", p.curl, "POD6:8080/six")
			p.wantCaught("/four 127.0.0.1", "/six 127.0.0.1")
		})
	}
}

// startMeshProxy passes one request of each connection to port 15006 on to the application.
func (p *probedPod) startMeshProxy(transparent bool) {
	config := net.ListenConfig{Control: func(_, _ string, c syscall.RawConn) error {
		return c.Control(func(fd uintptr) {
			if transparent {
				_ = unix.SetsockoptInt(int(fd), unix.SOL_IPV6, unix.IPV6_TRANSPARENT, 1)
			}
		})
	}}
	config.SetMultipathTCP(false)
	var ln net.Listener
	if err := p.net.NS.Do(func() (err error) {
		ln, err = config.Listen(p.t.Context(), "tcp", "[::]:15006")
		return err
	}); err != nil {
		p.t.Fatal(err)
	}
	p.t.Cleanup(func() { ln.Close() })
	relay := func(caller net.Conn) {
		defer caller.Close()
		in := bufio.NewReader(caller)
		if first, _ := in.Peek(1); string(first) != "G" {
			return
		}
		req, err := http.ReadRequest(in)
		app, dialErr := netns.Dial(p.t.Context(), p.net.NS, "tcp", "127.0.0.1:8080", nil)
		if err == nil && dialErr == nil {
			defer app.Close()
			_, _ = fmt.Fprintf(app, "GET %s HTTP/1.0\r\n\r\n", req.RequestURI)
			_, _ = io.Copy(caller, app)
		}
	}
	go func() {
		for caller, err := ln.Accept(); err == nil; caller, err = ln.Accept() {
			go relay(caller)
		}
	}()
}
