//go:build linux

package relay

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"trivet/cluster/presence"
	"trivet/internal/auth/ticket"
	"trivet/internal/limit"
)

// childEnv makes the test binary run a relay. Its value is the descriptor limit.
const childEnv = "TRIVET_TEST_RELAY_DESCRIPTORS"

// runChild runs a relay in a separate process so that its resources can be measured
// and limited. It prints its address. Each line on stdin then alternately exhausts
// or frees its file descriptors.
func runChild() int {
	err := func() error {
		n, err := strconv.ParseUint(os.Getenv(childEnv), 10, 64)
		if err != nil {
			return err
		}
		var files unix.Rlimit
		if err := unix.Getrlimit(unix.RLIMIT_NOFILE, &files); err != nil {
			return err
		}
		files.Cur = min(files.Cur, n)
		if err := unix.Setrlimit(unix.RLIMIT_NOFILE, &files); err != nil {
			return err
		}
		ln, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			return err
		}
		r := New(Config{
			Self: "s1", Keys: func(time.Time) ticket.Keys { return clusterKeys }, Registry: presence.NewRegistry(),
			// A new Monitor has no earlier sample to reuse.
			Admit:      func(string, bool) (func(), error) { return func() {}, limit.NewMonitor(limit.Measure).Check() },
			LocateNode: func(string) []Server { return nil }, Denied: func(string) bool { return false },
			Logger: slog.New(slog.DiscardHandler),
		})
		var wg sync.WaitGroup
		wg.Go(func() { serve(ln, r, &wg) })
		fmt.Println(ln.Addr())
		var taken []int
		for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
			if len(taken) > 0 {
				for _, fd := range taken {
					err = errors.Join(err, unix.Close(fd))
				}
				taken = nil
			} else {
				for fd := 0; fd >= 0; {
					if fd, _ = unix.Dup(1); fd >= 0 {
						taken = append(taken, fd)
					}
				}
			}
			fmt.Println(len(taken))
		}
		err = errors.Join(err, ln.Close())
		r.Stop(0)
		wg.Wait()
		return err
	}()
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	return 0
}

// startChild starts a relay process. toggle alternately exhausts and frees its file
// descriptors.
func startChild(t *testing.T, descriptors int) (fx *fixture, pid int, toggle func()) {
	t.Helper()
	cmd := exec.Command(os.Args[0])
	cmd.Env = append(os.Environ(), childEnv+"="+strconv.Itoa(descriptors))
	cmd.Stderr = os.Stderr
	in, err := cmd.StdinPipe()
	if err != nil {
		t.Fatal(err)
	}
	out, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	lines := bufio.NewReader(out)
	line := func() string {
		text, err := lines.ReadString('\n')
		if err != nil {
			t.Fatalf("read from relay process: %v", err)
		}
		return strings.TrimSpace(text)
	}
	t.Cleanup(func() {
		if err := errors.Join(in.Close(), cmd.Wait()); err != nil {
			t.Errorf("relay process: %v", err)
		}
	})
	fx = &fixture{t: t, id: "s1", address: line()}
	return fx, cmd.Process.Pid, func() {
		if _, err := io.WriteString(in, "\n"); err != nil {
			t.Fatal(err)
		}
		line()
	}
}

// pair joins a client and a node without access to the relay's Stats.
func (fx *fixture) pair(node string) (client, server *net.TCPConn, reply ticket.Status) {
	fx.t.Helper()
	server = fx.dialWithTicket(fx.validTicket(ticket.Offer, node))
	for {
		client = fx.dialWithTicket(fx.validTicket(ticket.Reach, node))
		if reply = readStatus(fx.t, client); reply != ticket.NotListening {
			return client, server, reply
		}
		_ = client.Close() // the node's connection is not registered yet
	}
}

// New connections are rejected before descriptors run out, and open streams keep
// working even when none are left.
func TestDescriptorExhaustion(t *testing.T) {
	t.Parallel()
	fx, _, toggle := startChild(t, 100)
	var pairs [][2]*net.TCPConn
	for {
		conn := fx.dialWithTicket(fx.validTicket(ticket.Offer, "full"))
		client, server, reply := fx.pair(fmt.Sprint("n", len(pairs)))
		if reply == ticket.Overloaded {
			_ = conn.Close()
			break
		}
		if reply != ticket.Joined || readStatus(t, server) != ticket.Joined {
			t.Fatalf("pair %d: %s", len(pairs), reply)
		}
		if pairs = append(pairs, [2]*net.TCPConn{client, server}); len(pairs) > 50 {
			t.Fatal("no connection was rejected")
		}
	}
	if len(pairs) < 10 {
		t.Errorf("only %d streams with 100 descriptors", len(pairs))
	}
	toggle()
	for _, p := range pairs {
		sums := make(chan []byte, 1)
		go func() { sums <- send(t, p[0], 3, 1<<18) }()
		if string(receive(t, p[1])) != string(<-sums) {
			t.Error("checksum mismatch")
		}
		_ = p[0].Close()
		_ = p[1].Close()
	}
	toggle()
	client, server, reply := fx.pair("later")
	if reply != ticket.Joined || readStatus(t, server) != ticket.Joined {
		t.Fatalf("status after freeing descriptors = %s, want joined", reply)
	}
	echo(t, client, server)
}
