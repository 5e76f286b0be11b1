//go:build linux

package udp

import (
	"bytes"
	"errors"
	"net"
	"net/netip"
	"os"
	"strings"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	_ "trivet/test/kit/strict"
)

// fakeTransport is a Transport backed by channels.
type fakeTransport struct {
	in  chan packet
	out chan packet
	err error
}

type packet struct {
	peer, dst netip.AddrPort
	text      string
}

func (w *fakeTransport) Receive(b []byte) (int, netip.AddrPort, netip.AddrPort, error) {
	p, ok := <-w.in
	if !ok {
		return 0, netip.AddrPort{}, netip.AddrPort{}, os.ErrClosed
	}
	return copy(b, p.text), p.peer, p.dst, nil
}

func (w *fakeTransport) Reply(b []byte, from, peer netip.AddrPort) error {
	if w.err != nil {
		return w.err
	}
	w.out <- packet{peer, from, string(b)}
	return nil
}

var (
	alice = netip.MustParseAddrPort("192.0.2.1:1000")
	bob   = netip.MustParseAddrPort("192.0.2.1:1001")
	dns   = netip.MustParseAddrPort("10.0.0.7:53")
	dns2  = netip.MustParseAddrPort("10.0.0.8:53")
	dns6  = netip.MustParseAddrPort("[fd77::7]:53")
)

// table is a Flows with a fake transport.
type table struct {
	*Flows
	t         *testing.T
	transport *fakeTransport
}

func newTable(t *testing.T, limits Limits) *table {
	w := &fakeTransport{in: make(chan packet, 1), out: make(chan packet, 16)}
	return &table{NewFlows(w, limits, &Counters{}), t, w}
}

// send delivers a datagram and returns its flow if that is new.
func (t *table) send(peer, dst netip.AddrPort, text string) *Flow {
	t.t.Helper()
	t.transport.in <- packet{peer, dst, text}
	f, err := t.Next()
	if err != nil {
		t.t.Fatal(err)
	}
	return f
}

func expectReads(t *testing.T, f *Flow, want ...string) {
	t.Helper()
	for _, text := range want {
		b := make([]byte, 100)
		n, err := f.Read(b)
		if err != nil || string(b[:n]) != text {
			t.Errorf("read %q, %v; want %q", b[:n], err, text)
		}
	}
}

func TestFlowPerAddressPair(t *testing.T) {
	t.Parallel()
	tb := newTable(t, Limits{})
	a := tb.send(alice, dns, "a1")
	if again := tb.send(alice, dns, ""); again != nil {
		t.Error("second datagram started a new flow")
	}
	b, c := tb.send(bob, dns, "b1"), tb.send(alice, dns2, "c1")
	tb.send(alice, dns, "a3")
	expectReads(t, a, "a1", "", "a3")
	expectReads(t, b, "b1")
	expectReads(t, c, "c1")
	if a.RemoteAddr().String() != alice.String() || a.LocalAddr().String() != dns.String() {
		t.Errorf("flow is from %v to %v, want %v to %v", a.RemoteAddr(), a.LocalAddr(), alice, dns)
	}
	if n, err := b.Write([]byte("answer")); n != 6 || err != nil {
		t.Errorf("Write() = %d, %v; want 6, nil", n, err)
	}
	if got := <-tb.transport.out; got != (packet{bob, dns, "answer"}) {
		t.Errorf("unexpected reply %+v", got)
	}
	if got := tb.counts.Received.Load(); got != 5 {
		t.Errorf("%d received, want 5", got)
	}
}

func TestMixedFamiliesStartNoFlow(t *testing.T) {
	t.Parallel()
	flows := newTable(t, Limits{})
	if flows.send(alice, dns6, "a") != nil || flows.send(dns6, dns, "a") != nil {
		t.Error("a flow began that cannot be answered")
	}
}

func TestNewFlowAfterClose(t *testing.T) {
	t.Parallel()
	tb := newTable(t, Limits{})
	old := tb.send(alice, dns, "one")
	if err := errors.Join(old.Close(), old.Close()); err != nil {
		t.Error(err)
	}
	if _, err := old.Read(nil); !errors.Is(err, net.ErrClosed) {
		t.Errorf("read of a closed flow: %v", err)
	}
	if _, err := old.Write(nil); !errors.Is(err, net.ErrClosed) {
		t.Errorf("write to a closed flow: %v", err)
	}
	next := tb.send(alice, dns, "two")
	if next == nil {
		t.Fatal("no new flow")
	}
	_ = old.Close() // must not affect the new flow
	expectReads(t, next, "two")
	tb.Close()
	if _, err := next.Read(nil); !errors.Is(err, net.ErrClosed) || tb.bytes != 0 || tb.active.Len() != 0 {
		t.Errorf("after Close: %v, %d bytes, %d flows", err, tb.bytes, tb.active.Len())
	}
}

func TestFullTableEvictsIdleFlows(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tb := newTable(t, Limits{Flows: 2, EvictAfter: time.Second})
		a, b := tb.send(alice, dns, ""), tb.send(bob, dns, "")
		if tb.send(alice, dns2, "lost") != nil || tb.counts.NoFlow.Load() != 1 {
			t.Errorf("NoFlow = %d, want 1 and no third flow", tb.counts.NoFlow.Load())
		}
		time.Sleep(time.Second - time.Nanosecond)
		if _, err := a.Write([]byte("answer")); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Nanosecond)
		c := tb.send(alice, dns2, "c")
		if c == nil || tb.counts.Evicted.Load() != 1 {
			t.Fatalf("flow = %v, Evicted = %d; want a flow and 1", c, tb.counts.Evicted.Load())
		}
		if _, err := b.Read(nil); !errors.Is(err, net.ErrClosed) {
			t.Errorf("Read() on evicted flow = %v, want ErrClosed", err)
		}
		expectReads(t, a, "")
		if len(tb.byKey) != 2 || tb.active.Len() != 2 {
			t.Errorf("%d flows in map, %d in list; want 2", len(tb.byKey), tb.active.Len())
		}
	})
}

// A resolver may send two queries from one port.
func TestQueryFlowClosesAfterReplies(t *testing.T) {
	t.Parallel()
	tb := newTable(t, Limits{IsQueryPort: func(port uint16) bool { return port == 53 }})
	f := tb.send(alice, dns, "A?")
	tb.send(alice, dns, "AAAA?")
	other := tb.send(alice, netip.AddrPortFrom(dns.Addr(), 54), "x")
	expectReads(t, f, "A?", "AAAA?")
	for i, want := range []error{nil, nil, net.ErrClosed} {
		if _, err := f.Write([]byte("!")); !errors.Is(err, want) {
			t.Errorf("reply %d: Write() = %v, want %v", i, err, want)
		}
		if _, err := other.Write([]byte("!")); err != nil {
			t.Errorf("another port: %v", err)
		}
	}
	if _, err := f.Read(nil); !errors.Is(err, net.ErrClosed) {
		t.Errorf("Read() after last reply = %v, want ErrClosed", err)
	}
	if tb.send(alice, dns, "A?") == nil {
		t.Error("next query did not start a flow")
	}
}

func TestQueuesAreBounded(t *testing.T) {
	t.Parallel()
	const size = 100
	text := strings.Repeat("x", size-overhead)
	tb := newTable(t, Limits{FlowBytes: 2 * size, Bytes: 3 * size})
	a := tb.send(alice, dns, text)
	tb.send(alice, dns, text)
	tb.send(alice, dns, "") // exceeds FlowBytes
	b := tb.send(bob, dns, text)
	if tb.send(bob, dns, "") != nil || tb.send(alice, dns2, "") != nil { // exceeds Bytes
		t.Error("dropped datagram started a flow")
	}
	if got := tb.counts.NoRoom.Load(); got != 3 {
		t.Errorf("NoRoom = %d, want 3", got)
	}
	expectReads(t, a, text, text)
	expectReads(t, b, text)
	if tb.bytes != 0 || a.bytes != 0 {
		t.Errorf("queued bytes = %d and %d, want 0", tb.bytes, a.bytes)
	}
	if tb.send(alice, dns2, text) == nil {
		t.Error("no flow started after the queues drained")
	}
}

func TestReadEndsAtItsDeadline(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tb := newTable(t, Limits{})
		f := tb.send(alice, dns, "x")
		expectReads(t, f, "x")
		start := time.Now()
		if err := f.SetDeadline(start.Add(time.Second)); err != nil {
			t.Fatal(err)
		}
		if _, err := f.Read(nil); !errors.Is(err, os.ErrDeadlineExceeded) || time.Since(start) != time.Second {
			t.Errorf("read: %v after %v", err, time.Since(start))
		}
		// A new deadline and Close both wake a blocked reader.
		if err := f.SetDeadline(time.Time{}); err != nil {
			t.Fatal(err)
		}
		ended := make(chan error)
		go func() {
			_, err := f.Read(nil)
			ended <- err
		}()
		synctest.Wait()
		if err := f.SetReadDeadline(time.Now()); err != nil {
			t.Fatal(err)
		}
		if err := <-ended; !errors.Is(err, os.ErrDeadlineExceeded) {
			t.Errorf("Read() = %v, want ErrDeadlineExceeded", err)
		}
		if err := f.SetReadDeadline(time.Now().Add(time.Hour)); err != nil {
			t.Fatal(err)
		}
		go func() {
			_, err := f.Read(nil)
			ended <- err
		}()
		synctest.Wait()
		f.Close()
		if err := <-ended; !errors.Is(err, net.ErrClosed) {
			t.Errorf("Read() = %v, want ErrClosed", err)
		}
		if err := f.SetDeadline(time.Time{}); !errors.Is(err, net.ErrClosed) {
			t.Errorf("deadline of a closed flow: %v", err)
		}
	})
}

func TestWriteIgnoresPacketLoss(t *testing.T) {
	t.Parallel()
	tb := newTable(t, Limits{})
	f := tb.send(alice, dns, "x")
	for _, tc := range []struct{ err, want error }{
		{syscall.ENETUNREACH, nil}, {syscall.EPERM, nil}, {syscall.EMSGSIZE, syscall.EMSGSIZE}, {os.ErrClosed, os.ErrClosed},
	} {
		tb.transport.err = tc.err
		if _, err := f.Write([]byte("x")); !errors.Is(err, tc.want) {
			t.Errorf("%v: write returns %v, want %v", tc.err, err, tc.want)
		}
	}
	if got := tb.counts.Unsent.Load(); got != 3 {
		t.Errorf("Unsent = %d, want 3", got)
	}
}

// This test is for the race detector.
func TestConcurrentUse(t *testing.T) {
	t.Parallel()
	tb := newTable(t, Limits{Flows: 4, EvictAfter: time.Nanosecond})
	var wg sync.WaitGroup
	for i := range 2000 {
		f := tb.send(netip.AddrPortFrom(alice.Addr(), uint16(i%8+1)), dns, "x")
		if f == nil {
			continue
		}
		wg.Go(func() {
			b := make([]byte, 1)
			for {
				if _, err := f.Read(b); err != nil {
					return
				}
				_ = f.SetReadDeadline(time.Now().Add(time.Minute))
			}
		})
	}
	tb.Close()
	wg.Wait()
	if tb.bytes != 0 {
		t.Errorf("queued bytes = %d, want 0", tb.bytes)
	}
}

// The checksum was computed by hand from RFC 768. The sklookup tests check others
// against the kernel.
func TestHeader(t *testing.T) {
	t.Parallel()
	got := header(netip.MustParseAddrPort("1.2.3.4:53"), netip.MustParseAddrPort("5.6.7.8:80"), []byte{0xab, 0xcd, 0xef})
	// 0102+0304+0506+0708 + 0011+000b + 0035+0050+000b + abcd+ef00 = 1ab8d; ^ab8e =
	// 5471
	if want := []byte{0, 53, 0, 80, 0, 11, 0x54, 0x71}; !bytes.Equal(got[:], want) {
		t.Errorf("header %x, want %x", got, want)
	}
}

func TestSocketsAreCounted(t *testing.T) {
	t.Parallel()
	const list = `  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode ref pointer drops
  101: 0100007F:0035 00000000:0000 07 00000000:00000000 00:00000000 00000000     0        0 1 2 0 0
  102: 0200000A:0035 0100000A:1234 01 00000000:00000000 00:00000000 00000000     0        0 2 2 0 0
  103: 0200000A:1035 0100000A:0035 01 00000000:00000000 00:00000000 00000000     0        0 3 2 0 0
`
	open, connected, err := countSockets(strings.NewReader(list), 53)
	if open != 1 || connected != 1 || err != nil {
		t.Errorf("%d open, %d connected, %v; want 1, 1", open, connected, err)
	}
}
