package selfcheck

import (
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"sync"

	"github.com/miekg/dns"

	"trivet/client"
	"trivet/internal/dnsutil"
	"trivet/internal/sys/sockerr"
	"trivet/local/network"
	"trivet/local/session/proctree"
)

// The Service that a [standIn] can reach.
const (
	serviceName = "trivet-doctor"
	serviceURL  = "http://" + serviceName + "/"
)

// serviceAddress is reserved for documentation by RFC 5737.
var serviceAddress = netip.MustParseAddrPort("203.0.113.80:80")

// A standIn is an [network.Pod] in a cluster whose one Service is an HTTP server in this process.
type standIn struct {
	// router and conns are what a network mode needs.
	router *network.Router
	conns  *network.Group
	// answer is the body of each response. It is random, so no other server passes for this one.
	answer  string
	backend string

	mu      sync.Mutex
	warning error // guarded by mu; the first one
}

// withStandIn gives a check a standIn of its own.
func withStandIn(run func(context.Context, Config, *standIn) error) func(context.Context, Config) error {
	return func(ctx context.Context, cfg Config) error {
		ln, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			return err
		}
		p := &standIn{answer: rand.Text(), backend: ln.Addr().String()}
		p.router, p.conns = network.NewRouter(func() network.Pod { return p }, network.Rules{}, p.warn), network.NewGroup(p.warn)
		server := &http.Server{ReadHeaderTimeout: timeout, Handler: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			_, _ = io.WriteString(w, p.answer) // the probe reports a failure
		})}
		var wg sync.WaitGroup
		wg.Go(func() { _ = server.Serve(ln) })
		defer wg.Wait()
		defer server.Close()
		defer p.conns.Close()
		return run(ctx, cfg, p)
	}
}

func (p *standIn) warn(err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.warning == nil {
		p.warning = err
	}
}

// fetch runs a probe as "trivet run" would run a command, and expects it to print the answer.
func (p *standIn) fetch(ctx context.Context, opts proctree.Options, args ...string) error {
	probe, err := startProbe(ctx, opts, args...)
	if err != nil {
		return err
	}
	defer probe.stop()
	return p.checkAnswer(probe.readLine())
}

// checkAnswer judges what a client of the Service has received. An error includes the first
// warning, which often has the cause.
func (p *standIn) checkAnswer(got string, err error) error {
	if err == nil && got != p.answer {
		err = fmt.Errorf("another server answered with %.80q", got)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if err != nil && p.warning != nil {
		return fmt.Errorf("%w (%w)", err, p.warning)
	}
	return err
}

func (p *standIn) Dial(ctx context.Context, network string, to netip.AddrPort) (net.Conn, error) {
	if network != "tcp" || to.Addr() != serviceAddress.Addr() {
		return nil, sockerr.ConnRefused
	}
	return new(net.Dialer).DialContext(ctx, network, p.backend)
}

func (p *standIn) Lookup(_ context.Context, name string, qtype uint16, _ bool) (*dns.Msg, error) {
	if name != dns.Fqdn(serviceName) && name != serviceName+"."+hostsPolicy.Namespace+".svc." {
		return dnsutil.NameError(), nil
	}
	return dnsutil.AddressResponse(name, qtype, []netip.Addr{serviceAddress.Addr()}), nil
}

func (p *standIn) Network() client.PodNetwork {
	return client.PodNetwork{Namespace: "default", Cluster: []netip.Prefix{netip.PrefixFrom(serviceAddress.Addr(), 32)}}
}

func (p *standIn) GrantCommand(string) string { return "" }
