package dialer

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"
)

const testAddress = "traffic-manager-1.trivet.svc:7400"

type lookupFunc func(context.Context) ([]netip.Addr, error)

func answer(delay time.Duration, ips ...string) lookupFunc {
	return func(context.Context) (addrs []netip.Addr, _ error) {
		time.Sleep(delay)
		for _, ip := range ips {
			addrs = append(addrs, netip.MustParseAddr(ip))
		}
		return addrs, nil
	}
}

var outages = map[string]lookupFunc{
	"refuses": func(context.Context) ([]netip.Addr, error) { return nil, &net.DNSError{Err: "connection refused"} },
	"denies": func(context.Context) ([]netip.Addr, error) {
		return nil, &net.DNSError{Err: "no such host", IsNotFound: true}
	},
	"hangs": func(ctx context.Context) ([]netip.Addr, error) {
		<-ctx.Done()
		return nil, &net.DNSError{Err: "i/o timeout", IsTimeout: true}
	},
}

// The hosts of the fake network. All others drop packets.
const (
	listening = "10.0.0.1"
	refusing  = "10.0.0.2"
	dropping  = "10.0.0.3"
)

// A process has a resolver on a fake network. It must be used in a synctest bubble.
type process struct {
	resolver
	dns atomic.Value // lookupFunc
}

func startProcess(t *testing.T, dns lookupFunc, dir, serviceHost string) *process {
	p := new(process)
	p.dns.Store(dns)
	p.dir = dir
	p.lookupIP = func(ctx context.Context, _ string) ([]netip.Addr, error) { return p.dns.Load().(lookupFunc)(ctx) }
	p.getenv = func(name string) string {
		return map[string]string{"TRAFFIC_MANAGER_1_SERVICE_HOST": serviceHost}[name]
	}
	t.Cleanup(func() { time.Sleep(lookupTimeout) })
	return p
}

// dialWithin dials testAddress, and gives up after a period of the fake clock.
func (p *process) dialWithin(limit time.Duration) error {
	ctx, cancel := context.WithTimeout(context.Background(), limit+time.Millisecond)
	defer cancel()
	defer synctest.Wait()
	_, err := p.dial(ctx, testAddress, func(ctx context.Context, address string) (net.Conn, error) {
		switch address {
		case listening + ":7400":
			conn, _ := net.Pipe()
			return conn, nil
		case refusing + ":7400":
			return nil, syscall.ECONNREFUSED
		}
		<-ctx.Done()
		return nil, ctx.Err()
	})
	return err
}

func (p *process) mustDial(t *testing.T, when string, limit time.Duration) {
	t.Helper()
	if err := p.dialWithin(limit); err != nil {
		t.Errorf("dial %s: %v", when, err)
	}
}

func forEachOutage(t *testing.T, test func(*testing.T, lookupFunc)) {
	for name, outage := range outages {
		t.Run(name, func(t *testing.T) { synctest.Test(t, func(t *testing.T) { test(t, outage) }) })
	}
}

func TestLastKnownAddress(t *testing.T) {
	forEachOutage(t, func(t *testing.T, outage lookupFunc) {
		dir := t.TempDir()
		p := startProcess(t, answer(time.Second, listening), dir, "")
		p.mustDial(t, "with slow DNS", time.Second)
		p.dns.Store(outage)
		p.mustDial(t, "as the outage begins", lookupHeadStart)
		for range 20 {
			p.mustDial(t, "during the outage", 0)
			time.Sleep(time.Second)
		}
		if p.current(nameOf(testAddress)).problem() == nil {
			t.Error("the outage is not reported")
		}
		startProcess(t, outage, dir, "").mustDial(t, "after a restart", lookupHeadStart)

		p.dns.Store(answer(0, listening))
		time.Sleep(lookupTimeout)
		p.refresh(nameOf(testAddress), recheckAfter)
		synctest.Wait()
		if err := p.current(nameOf(testAddress)).problem(); err != nil {
			t.Errorf("after the outage: %v", err)
		}
	})
}

func TestClusterIPNeedsNoLookup(t *testing.T) {
	forEachOutage(t, func(t *testing.T, outage lookupFunc) {
		startProcess(t, outage, "", listening).mustDial(t, "in a new pod", lookupHeadStart)
		// The death watch depends on a prompt refusal.
		if err := startProcess(t, outage, "", refusing).dialWithin(lookupHeadStart); !errors.Is(err, syscall.ECONNREFUSED) {
			t.Errorf("dial to a dead server = %v, want a refusal", err)
		}
	})
}

func TestErrorNamesTheLookup(t *testing.T) {
	forEachOutage(t, func(t *testing.T, outage lookupFunc) {
		for _, known := range []string{"", dropping} {
			err := startProcess(t, outage, "", known).dialWithin(2 * overdueAfter)
			if _, ok := errors.AsType[*net.DNSError](err); !ok || !strings.Contains(err.Error(), known) {
				t.Errorf("dial with the known address %q = %v, want both the lookup and that address", known, err)
			}
		}
	})
}

func TestAnswerReplacesOldAddress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		startProcess(t, answer(time.Millisecond, listening), "", refusing).mustDial(t, "with a prompt answer", time.Millisecond)
		p := startProcess(t, answer(time.Second, listening), "", dropping)
		p.mustDial(t, "with a late answer", time.Second)
		p.mustDial(t, "after a late answer", lookupHeadStart)
	})
}

func TestEveryAddressIsTried(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		startProcess(t, answer(0, dropping, refusing, listening), "", "").mustDial(t, "to the third address", nextAddressDelay)
	})
}
