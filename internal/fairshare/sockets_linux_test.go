package fairshare

import (
	"io"
	"net"
	"testing"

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

func TestClosedSocketIsChargedUntilItIsRead(t *testing.T) {
	pool := NewPool(Cost{Bytes: 64 << 20, Files: 1000}, 1)
	ours, theirs := connect(t)
	account, sent := pool.Open("shop").Child(), int64(0)
	for usage := (socketUsage{}); usage.undelivered < 16*flushedBytes; usage, _ = measureSocket(unwrapTCP(ours)) {
		n, err := ours.Write(make([]byte, 4<<10))
		if err != nil {
			t.Fatal(err)
		}
		sent += int64(n)
	}
	account.FlushSocket(ours)
	ours.Close()
	account.Close()
	wait.Until(t, "the unread data is charged", func() bool { return usedBytes(pool) > flushedBytes })
	if n, err := io.Copy(io.Discard, theirs); n != sent || err != nil {
		t.Errorf("received %d of %d bytes: %v", n, sent, err)
	}
	wait.Until(t, "the charge has ended", func() bool { return usedBytes(pool) == 0 })
}
