package fairshare

import (
	"errors"
	"fmt"
	"io"
	"math"
	"net"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"trivet/test/kit/wait"
)

// connect returns both ends of a connection.
func connect(t *testing.T) (ours, theirs net.Conn) {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	theirs, err = net.Dial("tcp", listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { theirs.Close() })
	ours, err = listener.Accept()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { ours.Close() })
	return ours, theirs
}

func usedBytes(p *Pool) int64 {
	used, _ := p.Usage()
	return used.Bytes
}

func TestUnreadSocketsCostOnlyTheirTenant(t *testing.T) {
	const conns = 40
	pool := NewPool(Cost{Bytes: 4 << 20, Files: 1000}, 1)
	innocent, peer := connect(t)
	pool.Open("shop").WatchSocket(innocent)
	account, failed, data := pool.Open("mallory"), make(chan error, conns), make([]byte, 16<<20)
	for range conns {
		ours, _ := connect(t)
		account.WatchSocket(ours)
		go func() {
			_, err := ours.Write(data)
			failed <- err
		}()
	}
	for range conns / 2 {
		if <-failed == nil {
			t.Fatal("16 MiB fit in a socket")
		}
	}
	go func() { _, _ = innocent.Write(data) }()
	if _, err := io.CopyN(io.Discard, peer, 64<<10); err != nil {
		t.Errorf("another tenant's connection: %v", err)
	}
}

// clog writes to conn, whose peer does not read, until much is undelivered.
func clog(t *testing.T, conn net.Conn) (sent int64) {
	t.Helper()
	for usage := (socketUsage{}); usage.undelivered < 16*flushedBytes; usage, _ = measureSocket(unwrapTCP(conn)) {
		n, err := conn.Write(make([]byte, 4<<10))
		if err != nil {
			t.Fatal(err)
		}
		sent += int64(n)
	}
	return sent
}

func TestFullSocketPaysWhenItIsAccepted(t *testing.T) {
	ours, theirs := connect(t)
	clog(t, theirs)
	wait.Until(t, "the data has arrived", func() bool {
		usage, _ := measureSocket(unwrapTCP(ours))
		return usage.memory > backlogBytes
	})
	NewPool(Cost{Bytes: backlogBytes, Files: 1000}, 1).Open("mallory").WatchSocket(ours)
	if _, open := measureSocket(unwrapTCP(ours)); open {
		t.Error("a socket that holds more than the pool is still open")
	}
}

func TestResetIsNotFlushed(t *testing.T) {
	ours, theirs := connect(t)
	clog(t, ours)
	_ = unwrapTCP(ours).SetLinger(0)
	NewPool(Cost{Bytes: 64 << 20, Files: 1000}, 1).Open("shop").FlushOnClose(ours).Close()
	if _, err := io.Copy(io.Discard, theirs); !errors.Is(err, syscall.ECONNRESET) {
		t.Errorf("the peer read until %v, want a reset", err)
	}
}

func TestSurgeEndsTheWait(t *testing.T) {
	totals := []int{5 * surgeBytes, surgeBytes, surgeBytes + 1, 2 * surgeBytes, 9 * surgeBytes}
	awaitSurge(time.Hour, func() int {
		total := totals[0]
		totals = totals[1:]
		return total
	})
	if len(totals) != 1 {
		t.Errorf("the totals %v were not read, want only the last", totals)
	}
	wait.Until(t, "full sockets show in the machine's total", func() bool {
		ours, _ := connect(t)
		clog(t, ours)
		return machineTCPBytes() > 0
	})
}

func TestClosedSocketIsChargedUntilItIsRead(t *testing.T) {
	pool := NewPool(Cost{Bytes: 64 << 20, Files: 1000}, 1)
	ours, theirs := connect(t)
	account, sent := pool.Open("shop").Child(), clog(t, ours)
	account.FlushOnClose(ours).Close()
	account.Close()
	wait.Until(t, "the unread data is charged", func() bool { return usedBytes(pool) > flushedBytes })
	if n, err := io.Copy(io.Discard, theirs); n != sent || err != nil {
		t.Errorf("received %d of %d bytes: %v", n, sent, err)
	}
	wait.Until(t, "the charge has ended", func() bool { return usedBytes(pool) == 0 })
}

func TestFreeClosesHaveATotal(t *testing.T) {
	pool := NewPool(Cost{Bytes: 64 << 20, Files: 1000}, 1)
	for n := 0; pool.Open("mallory").mayOrphan(flushedBytes); n += flushedBytes {
		if n > 2*orphanBytes {
			t.Fatalf("closed sockets may keep %d bytes for free", n)
		}
	}
	if !pool.Open("shop").mayOrphan(flushedBytes) {
		t.Error("another tenant must pay for its first close")
	}
}

func TestDropUnsent(t *testing.T) {
	ours, _ := connect(t)
	for _, want := range []bool{false, true} {
		DropUnsent(ours)
		if got := resetsOnClose(unwrapTCP(ours)); got != want {
			t.Errorf("with unsent data %t, closing resets: %t", want, got)
		}
		for err := ours.SetWriteDeadline(time.Now().Add(time.Second)); err == nil && !hasUnsent(unwrapTCP(ours)); {
			_, err = ours.Write(make([]byte, 4<<10))
		}
	}
}

// sendBehindGap has theirs send data of which the first byte never reaches ours.
func sendBehindGap(t *testing.T, ours, theirs net.Conn) {
	dropSmall := []unix.SockFilter{
		{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_LEN},
		{Code: unix.BPF_JMP | unix.BPF_JGT | unix.BPF_K, K: 2 << 10, Jt: 1},
		{Code: unix.BPF_RET | unix.BPF_K},
		{Code: unix.BPF_RET | unix.BPF_K, K: math.MaxUint32},
	}
	control(unwrapTCP(ours), func(fd uintptr) {
		_ = unix.SetsockoptSockFprog(int(fd), unix.SOL_SOCKET, unix.SO_ATTACH_FILTER, &unix.SockFprog{Len: uint16(len(dropSmall)), Filter: &dropSmall[0]})
	})
	// MSG_EOR keeps a retransmission from merging the two.
	control(unwrapTCP(theirs), func(fd uintptr) {
		_ = unix.Sendto(int(fd), []byte{1}, unix.MSG_EOR, nil)
		_ = unix.Sendto(int(fd), make([]byte, 16<<10), unix.MSG_EOR, nil)
	})
	wait.For(t, wait.Timeout, "the data has arrived", func() error {
		if usage, _ := measureSocket(unwrapTCP(ours)); usage.memory < 16<<10 {
			return errors.New("the socket is empty")
		}
		return nil
	})
}

func TestClosedSocketKeepsNoDataBehindAGap(t *testing.T) {
	account := NewPool(Cost{Bytes: 4 << 20, Files: 1000}, 1).Open("mallory")
	for name, prepare := range map[string]func(net.Conn){"FlushSocket": account.FlushSocket, "DropUnsent": DropUnsent} {
		ours, theirs := connect(t)
		sendBehindGap(t, ours, theirs)
		prepare(ours)
		ours.Close()
		if _, err := theirs.Read(make([]byte, 1)); !errors.Is(err, syscall.ECONNRESET) {
			t.Errorf("after %s, the peer reads %v, want a reset", name, err)
		}

		// An unread FIN is no such data.
		ours, theirs = connect(t)
		_ = unwrapTCP(theirs).CloseWrite()
		prepare(ours)
		if resetsOnClose(unwrapTCP(ours)) {
			t.Errorf("after %s, closing resets a peer that has only finished", name)
		}
	}
}

func TestFixedReadBufferGrowsOnlyAfterward(t *testing.T) {
	ours, theirs := connect(t)
	option := func(name int) (value int, err error) {
		control(unwrapTCP(ours), func(fd uintptr) { value, err = unix.GetsockoptInt(int(fd), unix.SOL_SOCKET, name) })
		return value, err
	}
	if _, err := option(unix.SO_BUF_LOCK); err != nil {
		t.Skip("needs Linux 5.14: ", err)
	}
	go func() { _, _ = io.Copy(theirs, zeros{}) }()
	for _, fixed := range []bool{true, false} {
		FixReadBuffer(ours, fixed)
		before, _ := option(unix.SO_RCVBUF)
		wait.For(t, wait.Timeout, "the buffer grows only if it is not fixed", func() error {
			_, _ = io.CopyN(io.Discard, ours, 32<<20)
			if after, _ := option(unix.SO_RCVBUF); (after == before) != fixed {
				return fmt.Errorf("fixed %t: it went from %d to %d bytes", fixed, before, after)
			}
			return nil
		})
	}
}

type zeros struct{}

func (zeros) Read(p []byte) (int, error) { return len(p), nil }
