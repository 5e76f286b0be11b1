package network

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/miekg/dns"
	"google.golang.org/grpc/codes"

	"trivet/client"
	"trivet/internal/dnsutil"
	"trivet/internal/errs"
	"trivet/internal/sys/sockutil"
)

type zone map[string]string

func (z zone) lookup(_ context.Context, name string, qtype uint16) (*dns.Msg, error) {
	if z[name] == "" {
		return dnsutil.NameError(), nil
	}
	return dnsutil.AddressResponse(name, qtype, []netip.Addr{netip.MustParseAddr(z[name])}), nil
}

type fakePod struct{ err error }

func subnets(list string) (all []netip.Prefix) {
	for text := range strings.FieldsSeq(list) {
		all = append(all, netip.MustParsePrefix(text))
	}
	return all
}

func (fakePod) Network() client.PodNetwork {
	return client.PodNetwork{Namespace: "shop", Cluster: subnets("10.0.0.0/16"), External: subnets("10.20.0.0/16 0.0.0.0/0"), Excluded: subnets("10.0.8.0/24")}
}

func (fakePod) GrantCommand(namespace string) string { return "grant " + namespace }

// fakeHost has a LAN, a bridge inside the cluster's range, and a VPN.
type fakeHost struct{}

func (fakeHost) links() []netip.Prefix { return subnets("192.168.1.0/24 10.0.5.0/24") }

func (fakeHost) hasOwnRoute(ip netip.Addr) bool {
	return longestMatch(subnets("10.50.0.0/16 10.20.9.0/24"), ip).IsValid()
}

func (fakePod) Dial(_ context.Context, _ string, to netip.AddrPort) (net.Conn, error) {
	return nil, fmt.Errorf("pod %s", to)
}

func (p fakePod) Lookup(ctx context.Context, name string, qtype uint16, external bool) ([]byte, error) {
	msg, err := p.answer(ctx, name, qtype, external)
	if err != nil {
		return nil, err
	}
	return msg.Pack()
}

func (p fakePod) answer(ctx context.Context, name string, qtype uint16, external bool) (*dns.Msg, error) {
	if p.err != nil {
		return nil, p.err
	}
	z := zone{"db.": "10.0.0.1"}
	if external {
		z["a.rds.example."], z["www.example."], z["vpc.internal."] = "172.16.0.1", "10.0.0.66", "172.17.0.1"
	}
	return z.lookup(ctx, name, qtype)
}

func TestRouting(t *testing.T) {
	down := errors.New("down")
	for _, tc := range []struct {
		host          string
		podErr        error
		want, warning string
	}{
		{"db", nil, "pod 10.0.0.1:80", "cannot reach db:80"},
		{"[::ffff:10.0.0.2]", nil, "pod 10.0.0.2:80", "cannot reach 10.0.0.2:80"},
		{"a.rds.example", nil, "pod 172.16.0.1:80", "cannot reach"},
		{"vpc.internal", nil, "pod 172.17.0.1:80", "cannot reach"},
		{"www.example", nil, "local", ""},
		{"10.0.9.1", nil, "local", ""},
		{"missing", nil, "no such host", "was not found"},
		{"db", down, "server failure", "cannot resolve db"},
		{"www.example", down, "local", "cannot resolve"},
	} {
		also, _ := ParseDestinations([]string{"*.RDS.example", "172.17.0.1"})
		never, _ := ParseDestinations([]string{"10.0.9.0/24"})
		warnings := make(chan string, 8)
		r := NewRouter(func() Pod { return fakePod{tc.podErr} }, Rules{also, never}, func(err error) { warnings <- err.Error() })
		r.lookupLocal = zone{"db.": "192.0.2.1", "www.example.": "192.0.2.2", "a.rds.example.": "192.0.2.3"}.lookup
		r.host = fakeHost{}
		r.Upstream = func(context.Context, string) (net.Conn, error) { return nil, errors.New("local") }
		_, err := r.DialName(t.Context(), tc.host+":80")
		close(warnings)
		if warning := <-warnings; !strings.Contains(err.Error(), tc.want) || !strings.Contains(warning, tc.warning) || (tc.warning == "" && warning != "") {
			t.Errorf("%s: got %q and warning %q, want %q and %q", tc.host, err, warning, tc.want, tc.warning)
		}
	}
}

// A frozenPod answers no lookup.
type frozenPod struct{ fakePod }

func (frozenPod) Lookup(ctx context.Context, _ string, _ uint16, _ bool) ([]byte, error) {
	<-ctx.Done()
	return nil, ctx.Err()
}

func TestOwnNamesResolveWhileTheNodeIsFrozen(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var pod Pod = fakePod{}
		var warning error
		r := NewRouter(func() Pod { return pod }, Rules{}, func(err error) { warning = err })
		r.lookupLocal = zone{"db.": "192.0.2.1", "nas.": "192.0.2.2", "git.corp.example.": "192.0.2.3"}.lookup
		r.Resolve(t.Context(), "nas.", dns.TypeA)
		<-time.After(maxTTL)
		pod = frozenPod{}
		for _, tc := range []struct {
			name  string
			found bool
			wait  time.Duration // on the fake clock
		}{
			{"git.corp.example.", true, podHeadStart},
			{"git.corp.example.", true, 0},
			{"nas.", true, 0},
			{"db.", false, clusterTimeout},
			{"api.shop.", false, clusterTimeout},
		} {
			warning = nil
			start := time.Now()
			found := exists(r.Resolve(t.Context(), tc.name, dns.TypeA))
			if waited := time.Since(start); found != tc.found || waited != tc.wait || warning == nil {
				t.Errorf("found = %t after %s, with the warning %v; want %+v and a warning", found, waited, warning, tc)
			}
		}
	})
}

// A sideConn names the side that has connected.
type sideConn struct {
	net.Conn
	side string
}

func (sideConn) Close() error { return nil }

// A grantedPod reaches the addresses that end in 1, and counts lookups.
type grantedPod struct {
	fakePod
	lookups atomic.Int32
}

func (*grantedPod) Dial(_ context.Context, _ string, to netip.AddrPort) (net.Conn, error) {
	if to.Addr().As4()[3] != 1 {
		return nil, errs.Errorf(codes.PermissionDenied, "not allowed").WithHint("open %s", to.Addr())
	}
	return sideConn{side: "pod"}, nil
}

func (p *grantedPod) Lookup(ctx context.Context, name string, qtype uint16, external bool) ([]byte, error) {
	p.lookups.Add(1)
	msg, err := p.answer(ctx, name, qtype, external)
	if err != nil {
		return nil, err
	}
	if !external && strings.HasSuffix(name, ".com.") {
		msg.Ns = []dns.RR{&dns.SOA{Hdr: dns.RR_Header{Name: "com.", Rrtype: dns.TypeSOA, Ttl: 60}, Ns: ".", Mbox: "."}}
	}
	return msg.Pack()
}

// newTestRouter returns a Router whose machine accepts on port 1, does so slowly on port 2,
// refuses port 3, and otherwise gets no answer.
func newTestRouter(pod Pod) (r *Router, warnings *string) {
	warnings = new(string)
	r = NewRouter(func() Pod { return pod }, Rules{}, func(err error) { *warnings += err.Error() + "; " + errs.From(err).Hint + "\n" })
	r.host, r.lookupLocal = fakeHost{}, zone{"orders.rds.com.": "10.20.0.1", "closed.rds.com.": "10.30.0.2"}.lookup
	r.dialLocal = func(ctx context.Context, network, address string) (net.Conn, error) {
		switch port := netip.MustParseAddrPort(address).Port(); {
		case port == 1, network == "udp":
		case port == 2:
			time.Sleep(2 * headStart)
		case port == 3:
			return nil, os.NewSyscallError("connect", sockutil.ErrConnRefused)
		default:
			<-ctx.Done()
		}
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
		return sideConn{side: "local"}, nil
	}
	r.AddEnvironment([]string{"DD_AGENT_HOST=10.40.0.2", "API_URL=http://10.0.5.1:80/"})
	return r, warnings
}

func TestPrivateDestinations(t *testing.T) {
	for _, tc := range []struct {
		name, address, side string
		// first and second are the durations of two connections, on a simulated clock.
		first, second time.Duration
		warning       string
	}{
		{name: "podEgress", address: "10.20.0.1:80", side: "pod"},
		{name: "podEgress by a public name", address: "orders.rds.com:80", side: "pod"},
		{name: "podEgress behind the VPN's route", address: "10.20.9.1:80", side: "pod", first: headStart},
		{name: "permitted by a wide grant", address: "10.30.0.1:80", side: "pod", first: headStart},
		{name: "private name", address: "vpc.internal:80", side: "pod", first: headStart},
		{
			name:    "not permitted",
			address: "closed.rds.com:80",
			first:   headStart,
			second:  headStart,
			warning: "--never-proxy 10.30.0.2; otherwise, open 10.30.0.2",
		},
		{name: "rejected by a firewall", address: "10.30.0.2:3", warning: "open 10.30.0.2"},
		{name: "the node", address: "10.40.0.2:80", first: headStart, second: headStart, warning: "open 10.40.0.2"},
		{name: "the node over UDP", address: "10.40.0.2:8125/udp", warning: "open 10.40.0.2"},
		{name: "office", address: "10.30.0.1:1", side: "local"},
		{name: "office over UDP", address: "10.30.0.1:53/udp", side: "local"},
		{name: "slow VPN", address: "10.50.0.2:2", side: "local", first: 2 * headStart, second: 2 * headStart},
		{name: "closed port behind the VPN", address: "10.50.0.1:3"},
		{name: "slow LAN", address: "192.168.1.1:2", side: "local", first: 2 * headStart, second: 2 * headStart},
		{name: "Internet", address: "203.0.113.1:2", side: "local", first: 2 * headStart, second: 2 * headStart},
		{name: "neverProxy", address: "10.0.8.1:1", side: "local"},
		{name: "bridge in the Service subnet", address: "10.0.5.2:1", side: "local"},
		{name: "Service in the bridge's subnet", address: "10.0.5.1:1", side: "pod"},
		{name: "neither", address: "10.0.5.2:80", first: privateTimeout, second: privateTimeout, warning: "--never-proxy 10.0.5.0/24"},
		{name: "dropped by the VPN", address: "10.50.0.2:80", first: privateTimeout, second: privateTimeout, warning: "otherwise, open 10.50.0.2"},
		{name: "hidden by the LAN", address: "192.168.1.2:80", first: privateTimeout, second: privateTimeout, warning: "--also-proxy 192.168.1.2"},
		{name: "closed port on the LAN", address: "192.168.1.2:3"},
		{name: "LAN over UDP", address: "192.168.1.2:53/udp", side: "local"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r, warnings := newTestRouter(new(grantedPod))
				for _, want := range []time.Duration{tc.first, tc.second} {
					var conn net.Conn
					var err error
					start := time.Now()
					if address, udp := strings.CutSuffix(tc.address, "/udp"); udp {
						conn, err = r.Dial(t.Context(), "udp", netip.MustParseAddrPort(address))
					} else {
						conn, err = r.DialName(t.Context(), address)
					}
					if got, _ := conn.(sideConn); got.side != tc.side || (err == nil) != (tc.side != "") || time.Since(start) != want {
						t.Errorf("got side %q, %v after %s; want %q after %s", got.side, err, time.Since(start), tc.side, want)
					}
				}
				if !strings.Contains(*warnings, tc.warning) || (tc.warning == "" && *warnings != "") {
					t.Errorf("warnings = %q, want %q", *warnings, tc.warning)
				}
			})
		})
	}
}

func TestUnknownNames(t *testing.T) {
	for name, want := range map[string]string{
		"smtp.mial.": "no such host", "pg-0.pg.data.": "try pg-0.pg.data.svc", "pg-0.pg.data.svc.": "grant data", "pg.Data.svc.cluster.local.": "grant data",
		"typo.": "namespace shop has no such name", "typo.shop.": "namespace shop has no such name", "www.typo.com.": "",
	} {
		r, warnings := newTestRouter(fakePod{})
		r.Resolve(t.Context(), name, dns.TypeA)
		if !strings.Contains(*warnings, want) || (want == "" && *warnings != "") {
			t.Errorf("%s: warnings = %q, want %q", name, *warnings, want)
		}
	}
}

func TestLookupsAreCached(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		pod := new(grantedPod)
		r, _ := newTestRouter(pod)
		for _, step := range []struct {
			after   time.Duration
			name    string
			podErr  error
			lookups int32
			ttl     uint32
		}{
			{name: "db.", lookups: 1, ttl: 5},
			{after: 3 * time.Second, name: "db.", ttl: 2},
			{after: 2 * time.Second, name: "db.", lookups: 1, ttl: 5},
			{name: "orders.rds.com.", podErr: errors.New("down"), lookups: 1, ttl: 5},
			{name: "orders.rds.com.", lookups: 1, ttl: 5},
			{name: "closed.rds.com.", ttl: 5},
			{after: time.Minute, name: "closed.rds.com.", lookups: 1, ttl: 5},
		} {
			time.Sleep(step.after)
			pod.err = step.podErr
			records := r.Resolve(t.Context(), step.name, dns.TypeA).Answer
			if lookups := pod.lookups.Swap(0); len(records) != 1 || records[0].Header().Ttl != step.ttl || lookups != step.lookups {
				t.Errorf("%+v: got %v after %d lookups in the pod", step, records, lookups)
			}
		}
	})
}

func TestInvalidDestinations(t *testing.T) {
	for _, value := range []string{"", "*", "10.0.0", "10.0.0.0/33", "db:5432", "http://db"} {
		if _, err := ParseDestinations([]string{value}); err == nil {
			t.Errorf("ParseDestinations(%q) succeeded", value)
		}
	}
}
