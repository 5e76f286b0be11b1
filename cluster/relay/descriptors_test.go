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
	"trivet/internal/ticket"
	"trivet/test/wait"
)

// childEnv holds the limit of descriptors of a process that is a relay.
const childEnv = "TRIVET_TEST_RELAY_DESCRIPTORS"

// child is a relay in a process of its own: what it needs can be measured and
// limited there. It says its address, then on every line that it reads opens
// descriptors until there are none, or closes them again.
func child() int {
	err := func() error {
		n, err := strconv.ParseUint(os.Getenv(childEnv), 10, 64)
		if err != nil {
			return err
		}
		var limit unix.Rlimit
		if err := unix.Getrlimit(unix.RLIMIT_NOFILE, &limit); err != nil {
			return err
		}
		limit.Cur = min(limit.Cur, n)
		if err := unix.Setrlimit(unix.RLIMIT_NOFILE, &limit); err != nil {
			return err
		}
		ln, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			return err
		}
		r := New(Config{
			Self: "s1", Keys: func(time.Time) ticket.Keys { return clusterKeys }, Registry: presence.NewRegistry(),
			Elsewhere: func(string) []Server { return nil }, Denied: func(string) bool { return false },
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

// process starts a child. toggle takes all its descriptors, or gives them back.
func process(t *testing.T, descriptors int) (g *rig, pid int, toggle func()) {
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
			t.Fatalf("the relay has ended: %v", err)
		}
		return strings.TrimSpace(text)
	}
	t.Cleanup(func() {
		if err := errors.Join(in.Close(), cmd.Wait()); err != nil {
			t.Errorf("the relay: %v", err)
		}
	})
	g = &rig{t: t, id: "s1", address: line()}
	return g, cmd.Process.Pid, func() {
		if _, err := io.WriteString(in, "\n"); err != nil {
			t.Fatal(err)
		}
		line()
	}
}

// pair joins a client with a node at a relay that cannot be looked into.
func (g *rig) pair(node string) (client, server *net.TCPConn, answer ticket.Status) {
	g.t.Helper()
	server = g.show(g.validTicket(ticket.Offer, node))
	for {
		client = g.show(g.validTicket(ticket.Reach, node))
		if answer = status(g.t, client); answer != ticket.NotListening {
			return client, server, answer
		}
		_ = client.Close() // the offer is on its way
	}
}

// TestDescriptorsRunOut: newcomers are refused in time, and when nothing is left
// at all, open streams go on.
func TestDescriptorsRunOut(t *testing.T) {
	t.Parallel()
	g, _, toggle := process(t, 100)
	var pairs [][2]*net.TCPConn
	for {
		conn := g.show(g.validTicket(ticket.Offer, "full"))
		// Whoever waits hears nothing; who is refused does at once.
		client, server, answer := g.pair(fmt.Sprint("n", len(pairs)))
		if answer == ticket.Overloaded {
			_ = conn.Close()
			break
		}
		if answer != ticket.Joined || status(t, server) != ticket.Joined {
			t.Fatalf("pair %d: %s", len(pairs), answer)
		}
		if pairs = append(pairs, [2]*net.TCPConn{client, server}); len(pairs) > 50 {
			t.Fatal("nobody is refused")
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
			t.Error("other bytes arrived")
		}
		_ = p[0].Close()
		_ = p[1].Close()
	}
	toggle()
	client, server, answer := g.pair("later")
	if answer != ticket.Joined || status(t, server) != ticket.Joined {
		t.Fatalf("afterwards: %s", answer)
	}
	echo(t, client, server)
}

// TestWhatAnIdleStreamCosts: two descriptors, and memory that is reported.
// IDLE_STREAMS sets how many there are.
func TestWhatAnIdleStreamCosts(t *testing.T) {
	streams := 500
	if n, err := strconv.Atoi(os.Getenv("IDLE_STREAMS")); err == nil {
		streams = n
	}
	g, pid, _ := process(t, 1<<20)
	used := func() (memory, descriptors int) {
		fields, err := os.ReadFile(fmt.Sprintf("/proc/%d/statm", pid))
		if err != nil {
			t.Fatal(err)
		}
		pages, err := strconv.Atoi(strings.Fields(string(fields))[1])
		if err != nil {
			t.Fatal(err)
		}
		fds, err := os.ReadDir(fmt.Sprintf("/proc/%d/fd", pid))
		if err != nil {
			t.Fatal(err)
		}
		return pages * os.Getpagesize(), len(fds)
	}
	var memory, descriptors int
	for i := range streams + 1 {
		client, server, answer := g.pair(fmt.Sprint("n", i))
		if answer != ticket.Joined || status(t, server) != ticket.Joined {
			t.Fatalf("stream %d: %s", i, answer)
		}
		echo(t, client, server)
		if i == 0 {
			// With what the first one needs for all.
			memory, descriptors = used()
		}
	}
	var after int
	wait.Until(t, "every stream has two descriptors, and a few pipes are kept", func() bool {
		_, after = used()
		return after-descriptors <= 2*streams+2*keptPipes
	})
	now, _ := used()
	t.Logf("%d idle streams: %d bytes each, %d descriptors", streams, (now-memory)/streams, after-descriptors)
}
