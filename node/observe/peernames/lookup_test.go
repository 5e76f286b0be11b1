package peernames

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/rowset"
	_ "trivet/test/kit/strict"
)

var columns = rowset.Columns{
	{Name: "time", Type: rowset.Time},
	{Name: "to", Type: rowset.IP, Role: rowset.RolePeerAddress},
	{Name: "port", Type: rowset.Uint, Role: rowset.RolePeerPort},
}.WithPodNames()

// A fixture is a lookup and its servers, on the clock of a bubble.
type fixture struct {
	*Lookup
	t *testing.T

	mu      sync.Mutex
	owners  map[string][]*nodev1.PeerOwner
	err     error
	queries int
}

const roundTrip = 20 * time.Millisecond

func runTest(t *testing.T, test func(*testing.T, *fixture)) {
	synctest.Test(t, func(t *testing.T) {
		f := &fixture{t: t, owners: make(map[string][]*nodev1.PeerOwner)}
		r := New(f.resolve)
		go r.Run(t.Context())
		f.Lookup = r.Open(columns)
		test(t, f)
		time.Sleep(callTimeout)
	})
}

func (f *fixture) resolve(_ context.Context, req *nodev1.ResolvePeersRequest) (*nodev1.ResolvePeersResponse, error) {
	time.Sleep(roundTrip)
	f.mu.Lock()
	defer f.mu.Unlock()
	resp := new(nodev1.ResolvePeersResponse)
	for _, q := range req.GetQueries() {
		addr, _ := netip.AddrFromSlice(q.GetAddress())
		resp.Answers = append(resp.Answers, &nodev1.PeerAnswer{Owners: f.owners[addr.String()], HostNetworkPods: []string{"agent"}})
		f.queries++
	}
	return resp, f.err
}

func (f *fixture) change(fn func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	fn()
}

func (f *fixture) set(addr string, owners ...*nodev1.PeerOwner) {
	f.change(func() { f.owners[addr] = owners })
}

// name returns the peers of rows of a pod, given as NAMESPACE/NAME, that have the given age.
func (f *fixture) name(pod string, age time.Duration, peers ...string) (names []string) {
	namespace, name, _ := strings.Cut(pod, "/")
	b := rowset.Block{Columns: columns, Len: len(peers)}
	for _, text := range peers {
		peer := netip.MustParseAddrPort(text)
		b.Data = rowset.AppendNumber(b.Data, uint64(time.Now().Add(-age).UnixNano()))
		b.Data = rowset.AppendNumber(rowset.AppendBytes(b.Data, peer.Addr().AsSlice()), uint64(peer.Port()))
		b.Data = appendPeer(rowset.AppendValue(b.Data, rowset.Text, rowset.Value{Bytes: []byte(namespace), Valid: namespace != ""}), name, name, name)
	}
	out := f.Annotate(b)
	if err := out.Validate(); err != nil {
		f.t.Fatal(err)
	}
	for row := range out.Rows() {
		row = row[len(columns):]
		names = append(names, fmt.Sprintf("%s/%s/%s", row[0].Bytes, row[1].Bytes, row[2].Bytes))
	}
	return names
}

func (f *fixture) want(pod string, age time.Duration, peer, want string) {
	f.t.Helper()
	if got := f.name(pod, age, peer)[0]; got != want {
		f.t.Errorf("%s from %s, %s ago = %s, want %s", peer, pod, age, got, want)
	}
}

func TestNames(t *testing.T) {
	runTest(t, func(_ *testing.T, f *fixture) {
		f.set("10.0.0.1", &nodev1.PeerOwner{Namespace: "data", Workload: "db", HeadlessServices: map[uint32]string{5432: "pg"}})
		f.set("10.96.0.1", &nodev1.PeerOwner{Namespace: "shop", Service: "front"})
		f.set("203.0.113.1", &nodev1.PeerOwner{Namespace: "shop", HeadlessServices: map[uint32]string{5432: "cloud"}})
		for _, test := range [][3]string{
			{"shop/web", "10.0.0.1:5432", "data/db/pg"},
			{"shop/web", "[::ffff:10.0.0.1]:40000", "data/db/"},
			{"", "10.96.0.1:80", "shop//front"},
			{"shop/web", "203.0.113.1:5432", "shop//cloud"},
			{"shop/web", "203.0.113.1:22", "//"},
			{"shop/web", "198.51.100.1:443", "//"},
			{"shop/web", "[::1]:80", "shop/web/"},
			{"shop/web", "127.0.0.11:53", "//"},
			{"shop/agent", "127.0.0.1:80", "//"},
			{"", "127.0.0.1:80", "//"},
		} {
			f.want(test[0], 0, test[1], test[2])
		}
	})
}

func TestReusedAddress(t *testing.T) {
	runTest(t, func(_ *testing.T, f *fixture) {
		f.set("10.0.0.1", &nodev1.PeerOwner{Namespace: "bank", Workload: "old"})
		f.want("shop/web", 0, "10.0.0.1:80", "bank/old/")
		time.Sleep(validity)
		f.set("10.0.0.1", &nodev1.PeerOwner{Namespace: "shop", Workload: "new", StartAge: int64(time.Second)},
			&nodev1.PeerOwner{Namespace: "bank", Workload: "old", EndAge: int64(3 * time.Second)})
		f.want("shop/web", 0, "10.0.0.1:80", "shop/new/")
		f.want("shop/web", 2*time.Second, "10.0.0.1:80", "//")
		f.want("shop/web", 30*time.Second, "10.0.0.1:80", "bank/old/")
	})
}

func TestSteadyRowsDoNotWait(t *testing.T) {
	runTest(t, func(t *testing.T, f *fixture) {
		f.set("10.0.0.1", &nodev1.PeerOwner{Namespace: "data", Workload: "db"})
		began := time.Now()
		for port := range 600 {
			f.want("shop/web", 0, fmt.Sprint("10.0.0.1:", port), "data/db/")
			time.Sleep(100 * time.Millisecond)
		}
		f.change(func() {
			if waited := time.Since(began) - time.Minute; waited != roundTrip || f.queries > 41 {
				t.Errorf("a minute of rows waited %s and made %d queries", waited, f.queries)
			}
		})
	})
}

func TestLastKnownNameWithoutServers(t *testing.T) {
	runTest(t, func(t *testing.T, f *fixture) {
		f.set("10.0.0.1", &nodev1.PeerOwner{Namespace: "data", Workload: "db"})
		f.want("shop/web", 0, "10.0.0.1:80", "data/db/")
		f.change(func() { f.err = errors.New("no server") })
		for _, pause := range []time.Duration{time.Minute, 2 * namedAge} {
			time.Sleep(pause)
			f.want("shop/web", 0, "10.0.0.1:80", "data/db/")
		}
		began := time.Now()
		f.want("shop/web", 0, "10.0.0.2:80", "//")
		if time.Since(began) > 0 || !strings.Contains(fmt.Sprint(f.Warnings()), "no server") {
			t.Errorf("a row waited %s for failing servers, with the warnings %q", time.Since(began), f.Warnings())
		}
		f.change(func() { f.err = nil })
		f.set("10.0.0.1", &nodev1.PeerOwner{Namespace: "data", Workload: "new"})
		time.Sleep(warningTime + time.Second)
		f.name("shop/web", 0, "10.0.0.1:80") // asks again, without waiting for servers that have failed
		time.Sleep(time.Second)
		f.want("shop/web", 0, "10.0.0.1:80", "data/new/")
		if w := f.Warnings(); w != nil {
			t.Errorf("warnings after the outage: %q", w)
		}
	})
}

func TestScanDoesNotStallModule(t *testing.T) {
	runTest(t, func(t *testing.T, f *fixture) {
		const length = time.Minute
		var waited time.Duration
		next := netip.MustParseAddr("172.16.0.0")
		for began := time.Now(); time.Since(began) < length; {
			var scanned []string
			for range 400 {
				next = next.Next()
				scanned = append(scanned, next.String()+":22")
			}
			before := time.Now()
			f.name("shop/crawler", 0, scanned...)
			waited += time.Since(before)
			time.Sleep(50 * time.Millisecond)
		}
		if waited > length/waitDivisor+waitBurst+maxWait {
			t.Errorf("the scan delayed the module by %s", waited)
		}
		f.resolver.mu.Lock()
		if n := len(f.resolver.entries); n > maxEntries {
			t.Errorf("the cache has %d entries", n)
		}
		f.resolver.mu.Unlock()
		if !slices.ContainsFunc(f.Warnings(), func(w string) bool { return strings.Contains(w, "new addresses") }) {
			t.Errorf("warnings = %q", f.Warnings())
		}
		time.Sleep(time.Minute)
		f.resolver.mu.Lock()
		defer f.resolver.mu.Unlock()
		if n := len(f.resolver.entries); n > 0 {
			t.Errorf("%d addresses remain in the cache", n)
		}
	})
}
