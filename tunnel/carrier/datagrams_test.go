//go:build linux

package carrier

import (
	"bytes"
	"errors"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"slices"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"trivet/test/kit/wait"
)

// packetConn is a fake datagram connection.
type packetConn struct {
	net.Conn
	in       chan []byte
	out      [][]byte
	writeErr error
	closed   chan struct{}
}

func newPacketConn(in ...[]byte) *packetConn {
	p := &packetConn{in: make(chan []byte, len(in)), closed: make(chan struct{})}
	for _, b := range in {
		p.in <- b
	}
	return p
}

func (p *packetConn) Read(b []byte) (int, error) {
	select {
	case next := <-p.in:
		return copy(b, next), nil
	case <-p.closed:
		return 0, net.ErrClosed
	}
}

func (p *packetConn) Write(b []byte) (int, error) {
	if p.writeErr != nil {
		return 0, p.writeErr
	}
	p.out = append(p.out, bytes.Clone(b))
	return len(b), nil
}

func (p *packetConn) Close() error {
	select {
	case <-p.closed:
		return net.ErrClosed
	default:
		close(p.closed)
		return nil
	}
}

func TestDatagramsPreserveBoundaries(t *testing.T) {
	for seed := range uint64(200) {
		random := rand.New(rand.NewPCG(seed, 0))
		var sent [][]byte
		for _, size := range []int{0, 1, 2, 1400, 1 << 15, 1<<16 - 1, 0, 7} {
			b := make([]byte, random.IntN(size+1))
			for i := range b {
				b[i] = byte(random.Uint32())
			}
			sent = append(sent, b)
		}
		from, to := newPacketConn(sent...), newPacketConn()
		reader, writer := NewDatagrams(from, 0), NewDatagrams(to, 0)
		total := 0
		for _, b := range sent {
			total += 2 + len(b)
		}
		for total > 0 {
			b := make([]byte, 1+random.IntN([]int{1, 3, 2000, 1 << 17}[random.IntN(4)]))
			n, err := reader.Read(b)
			if err != nil {
				t.Fatal(err)
			}
			total -= n
			if _, err := writer.Write(b[:n]); err != nil {
				t.Fatal(err)
			}
		}
		if !slices.EqualFunc(sent, to.out, bytes.Equal) {
			t.Fatalf("seed %d: the %d received datagrams differ from the %d sent", seed, len(to.out), len(sent))
		}
	}
}

func TestDatagramsEndOfFlow(t *testing.T) {
	t.Run("idle timeout", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			conn := newPacketConn([]byte("question"))
			d := NewDatagrams(conn, time.Minute)
			if _, err := d.Read(make([]byte, 100)); err != nil {
				t.Fatal(err)
			}
			time.Sleep(time.Minute - time.Second)
			if _, err := d.Write([]byte("\x00\x06answer")); err != nil {
				t.Fatal(err)
			}
			lastWrite := time.Now()
			if _, err := d.Read(make([]byte, 100)); !errors.Is(err, io.EOF) {
				t.Errorf("Read() = %v, want EOF", err)
			}
			if got := time.Since(lastWrite); got != time.Minute {
				t.Errorf("flow ended after %s, want %s", got, time.Minute)
			}
			if d.Cause() != nil {
				t.Errorf("Cause() = %v, want nil", d.Cause())
			}
		})
	})
	t.Run("connection refused", func(t *testing.T) {
		conn := newPacketConn()
		conn.writeErr = syscall.ECONNREFUSED
		d := NewDatagrams(conn, 0)
		if _, err := d.Write([]byte("\x00\x01x")); err != nil {
			t.Errorf("Write() = %v, want nil", err)
		}
		if _, err := d.Read(make([]byte, 100)); !errors.Is(err, io.EOF) || !errors.Is(d.Cause(), syscall.ECONNREFUSED) {
			t.Errorf("Read() = %v with cause %v, want EOF with cause %v", err, d.Cause(), syscall.ECONNREFUSED)
		}
	})
	t.Run("oversized datagram is dropped", func(t *testing.T) {
		conn := newPacketConn([]byte("x"))
		conn.writeErr = syscall.EMSGSIZE
		d := NewDatagrams(conn, 0)
		if _, err := d.Write([]byte("\x00\x01x")); err != nil {
			t.Error(err)
		}
		if n, err := d.Read(make([]byte, 100)); n != 3 || err != nil {
			t.Errorf("Read() = %d, %v; want the next datagram", n, err)
		}
	})
}

func TestDatagramsSurviveRelayLoss(t *testing.T) {
	f := newFixture(t).start()
	echo, err := net.ListenPacket("udp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	done := make(chan struct{})
	go func() {
		defer close(done)
		b := make([]byte, 1<<16)
		for {
			n, from, err := echo.ReadFrom(b)
			if err != nil {
				return
			}
			_, _ = echo.WriteTo(b[:n], from)
		}
	}()
	t.Cleanup(func() { echo.Close(); <-done })
	server, err := net.Dial("udp", echo.LocalAddr().String())
	check(t, err)
	caller, conn := datagramPair(t)
	a, b := f.inbound()
	nodeResult := f.spliceConn(t.Context(), a, NewDatagrams(conn, time.Minute))
	clientResult := f.spliceConn(t.Context(), b, NewDatagrams(server, 0))
	for i, size := range []int{1, 0, 65000, 1400, 9000} {
		if i == 3 {
			f.eachRelay((*relay).kill)
			f.eachRelay((*relay).restore)
		}
		want, got := randomBytes(size), make([]byte, 1<<16)
		send(t, caller, string(want))
		if n, err := caller.Read(got); err != nil || !bytes.Equal(got[:n], want) {
			t.Fatalf("Read() = %d, %v; want the datagram of %d bytes", n, err, size)
		}
	}
	conn.Close() // as the idle timeout does
	check(t, receive(t, nodeResult))
	check(t, receive(t, clientResult))
	if a.Stats().Resumes == 0 {
		t.Error("flow was not resumed")
	}
}

// datagramPair returns two connected datagram sockets.
func datagramPair(t *testing.T) (a, b net.Conn) {
	t.Helper()
	fds, err := syscall.Socketpair(syscall.AF_UNIX, syscall.SOCK_DGRAM|syscall.SOCK_CLOEXEC, 0)
	if err != nil {
		t.Fatal(err)
	}
	for i, c := range []*net.Conn{&a, &b} {
		f := os.NewFile(uintptr(fds[i]), "datagrams")
		*c, err = net.FileConn(f)
		f.Close()
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { (*c).Close() })
	}
	if err := a.SetDeadline(time.Now().Add(wait.Timeout)); err != nil {
		t.Fatal(err)
	}
	return a, b
}
