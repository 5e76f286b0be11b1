package steal

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"go.uber.org/goleak"

	"trivet/internal/netns"
	"trivet/internal/netns/netnstest"
)

func TestMain(m *testing.M) {
	mode := os.Getenv(ModeEnv)
	if spec, ok := strings.CutPrefix(mode, "app "); ok {
		appMain(spec)
		return
	}
	if table, ok := strings.CutPrefix(mode, "redirect "); ok {
		redirectMain(table)
		return
	}
	if mode != "" {
		childMain(mode)
		return
	}
	goleak.VerifyTestMain(m)
}

// requireSkLookup skips the test if sk_lookup is unsupported.
func requireSkLookup(t testing.TB) {
	t.Helper()
	err := Probe()
	var missing *UnsupportedError
	if errors.As(err, &missing) {
		t.Skip(err)
	}
	if err != nil {
		t.Fatal(err)
	}
}

// Source is an arbitrary source address for DialApp.
var Source = netip.MustParseAddrPort("198.51.100.7:50000")

// Timeout bounds waits for a peer.
const Timeout = 10 * time.Second

// fixture is a visitor and a pod, joined by a cable, and an attachment to the pod
// with a worker in this process.
type fixture struct {
	Downstream, Pod *netnstest.Namespace
	End             netnstest.End // the pod's
	DownstreamV4    netip.Addr
	beat            *Beat
	att             *Attachment
	backend         *Worker
}

// newFixture returns a fixture whose heartbeat stays fresh for the whole test.
func newFixture(t testing.TB) *fixture {
	t.Helper()
	r := newBareFixture(t, Options{StaleAfter: time.Hour})
	r.backend = r.adopt(t)
	if err := r.backend.Beat(); err != nil {
		t.Fatal(err)
	}
	return r
}

// newBareFixture returns a fixture with no backend and no heartbeat.
func newBareFixture(t testing.TB, opts Options) *fixture {
	t.Helper()
	requireSkLookup(t)
	r := &fixture{Downstream: netnstest.New(t), Pod: netnstest.New(t)}
	downstream, end := netnstest.Connect(t, r.Downstream, r.Pod)
	r.DownstreamV4, r.End = downstream.V4, end
	var err error
	if r.beat, err = NewBeat(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { r.beat.Close() })
	if r.att, err = Attach(r.Pod.NS, r.beat, opts); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { r.att.Close() })
	return r
}

func (r *fixture) adopt(t testing.TB) *Worker {
	t.Helper()
	files, err := r.att.Files()
	if err != nil {
		t.Fatal(err)
	}
	w, err := Adopt(files)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { w.Close() })
	return w
}

// arm arms a port on all addresses.
func (r *fixture) arm(t *testing.T, port uint16) {
	t.Helper()
	for _, k := range AnyAddress(port) {
		if err := r.backend.Arm(k); err != nil {
			t.Fatal(err)
		}
	}
}

// StartApp starts a server in the pod that responds with name.
func (r *fixture) StartApp(t *testing.T, network, address, name string) {
	t.Helper()
	ln, err := netns.Listen(t.Context(), r.Pod.NS, network, address)
	if err != nil {
		t.Fatal(err)
	}
	Serve(t, ln, name)
}

// V4 returns the pod's IPv4 address with port.
func (r *fixture) V4(port uint16) netip.AddrPort { return netip.AddrPortFrom(r.End.V4, port) }
func (r *fixture) V6(port uint16) netip.AddrPort { return netip.AddrPortFrom(r.End.V6, port) }

// Dial connects to addr from the downstream namespace.
func (r *fixture) Dial(t *testing.T, addr netip.AddrPort) net.Conn {
	t.Helper()
	return DialIn(t, r.Downstream.NS, addr)
}

// Responder connects to addr and returns the name of the server that responds.
func (r *fixture) Responder(t *testing.T, addr netip.AddrPort) string {
	t.Helper()
	conn := r.Dial(t, addr)
	defer conn.Close()
	return ReadName(t, conn)
}

func DialIn(t *testing.T, ns *netns.Handle, addr netip.AddrPort) net.Conn {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), Timeout)
	defer cancel()
	conn, err := netns.Dial(ctx, ns, "tcp", addr.String(), nil)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return conn
}

// Serve responds to every line received on ln with name, until the test ends.
func Serve(t testing.TB, ln net.Listener, name string) {
	var wg sync.WaitGroup
	var mu sync.Mutex
	var conns []net.Conn
	wg.Go(func() {
		for {
			conn, err := ln.Accept()
			if err != nil {
				return
			}
			mu.Lock()
			conns = append(conns, conn)
			mu.Unlock()
			wg.Go(func() { ServeConn(conn, name) })
		}
	})
	t.Cleanup(func() {
		ln.Close()
		mu.Lock()
		for _, c := range conns {
			c.Close()
		}
		mu.Unlock()
		wg.Wait()
	})
}

func ServeConn(conn net.Conn, name string) {
	defer conn.Close()
	lines := bufio.NewScanner(conn)
	for lines.Scan() {
		if _, err := fmt.Fprintln(conn, name); err != nil {
			return
		}
	}
}

// TryReadName requests the server's name over conn.
func TryReadName(conn net.Conn, timeout time.Duration) (string, error) {
	if err := conn.SetDeadline(time.Now().Add(timeout)); err != nil {
		return "", err
	}
	if _, err := fmt.Fprintln(conn, "who?"); err != nil {
		return "", err
	}
	line, err := bufio.NewReader(conn).ReadString('\n')
	if err != nil {
		return "", err
	}
	return line[:len(line)-1], nil
}

func ReadName(t *testing.T, conn net.Conn) string {
	t.Helper()
	name, err := TryReadName(conn, Timeout)
	if err != nil {
		t.Fatalf("read name from %v: %v", conn.RemoteAddr(), err)
	}
	return name
}

// Stat returns one counter of b.
func Stat(t *testing.T, b Backend, get func(Stats) uint64) uint64 {
	t.Helper()
	s, err := b.Stats()
	if err != nil {
		t.Fatal(err)
	}
	return get(s)
}
