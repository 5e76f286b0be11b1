//go:build e2e

package takeover

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/cilium/ebpf"

	"trivet/internal/sys/netns"
	"trivet/internal/sys/sockutil"
	"trivet/test/kit/netnstest"
	"trivet/test/kit/wait"
)

// A fixture is a dual-stack HTTP server, and a Watcher that moves the requests with a key to "node".
type fixture struct {
	*testing.T
	ns       *netns.Handle
	listener net.Listener
	watcher  *Watcher
	accepted chan *net.TCPConn
	// release ends the requests for /slow.
	release chan struct{}

	mu      sync.Mutex
	sockets map[uint64]*net.TCPConn
	// ran lists the requests that the server has seen, passed those that were reported, and held the holds.
	ran, passed []string
	held        []*Hold
	// keeps makes the test responsible for the holds.
	keeps bool
}

func newFixture(t *testing.T) *fixture {
	t.Parallel()
	f := &fixture{T: t, ns: netnstest.New(t).NS, accepted: make(chan *net.TCPConn, 1024), release: make(chan struct{})}
	f.sockets = map[uint64]*net.TCPConn{}
	var err error
	f.listener, err = netns.Listen(t.Context(), f.ns, "tcp", "[::]:80")
	f.must(err)
	server := &http.Server{Handler: http.HandlerFunc(f.serveApplication), ConnState: func(c net.Conn, state http.ConnState) {
		if state == http.StateNew {
			sockutil.Unguard(c) // the listener is also that of the moves
			f.accepted <- c.(*net.TCPConn)
		}
	}}
	go func() { _ = server.Serve(f.listener) }()
	f.watcher, err = NewWatcher()
	if errors.Is(err, ebpf.ErrNotSupported) || errors.Is(err, errors.ErrUnsupported) {
		t.Skip(err)
	}
	f.must(err)
	f.watcher.SetClues("x-dev:", "trivet")
	var serving sync.WaitGroup
	var moving sync.Mutex
	serving.Go(func() {
		if err := f.watcher.Serve(t.Context(), func(e Event) { f.handle(e, &serving, &moving) }); err != nil {
			t.Error(err)
		}
	})
	t.Cleanup(func() {
		_ = server.Close()
		serving.Wait()
		f.watcher.Close()
	})
	return f
}

func (f *fixture) must(err error) {
	f.Helper()
	if err != nil {
		f.Fatal(err)
	}
}

// serveApplication answers with the path, the body and as many further bytes as the query says.
func (f *fixture) serveApplication(w http.ResponseWriter, r *http.Request) {
	f.mu.Lock()
	f.ran = append(f.ran, r.Method+" "+r.URL.Path)
	f.mu.Unlock()
	body, _ := io.ReadAll(r.Body)
	switch r.URL.Path {
	case "/.trivet":
		http.NotFound(w, r)
		return
	case "/last":
		w.Header().Set("Connection", "close")
		fallthrough
	case "/slow":
		select {
		case <-f.release:
		case <-f.Context().Done():
		}
	}
	size, _ := strconv.Atoi(r.URL.RawQuery)
	_, _ = fmt.Fprintf(w, "application %s %s%s", r.URL.Path, body, strings.Repeat(".", size))
}

func serveNode(c net.Conn) {
	defer c.Close()
	for in := bufio.NewReader(c); ; {
		req, err := http.ReadRequest(in)
		if err != nil {
			return
		}
		body, _ := io.ReadAll(req.Body)
		text := fmt.Sprintf("node %s %s", req.URL.Path, body)
		_, _ = fmt.Fprintf(c, "HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s", len(text), text)
	}
}

func (f *fixture) handle(e Event, moves *sync.WaitGroup, moving *sync.Mutex) {
	f.mu.Lock()
	defer f.mu.Unlock()
	switch {
	case e.Hold == nil && e.Head != nil:
		f.passed = append(f.passed, string(e.Head.Target))
	case e.Hold == nil:
	case f.keeps:
		f.held = append(f.held, e.Hold)
	case e.Head.Get("trivet") == nil:
		f.held = append(f.held, e.Hold)
		e.Hold.Close()
	default:
		server := f.serverOf(f.sockets[e.Cookie])
		moves.Go(func() {
			defer e.Hold.Close()
			if e.Hold.Drain(f.Context(), server) != nil {
				return
			}
			moving.Lock()
			defer moving.Unlock()
			moved, err := e.Hold.Move(f.listener)
			if err != nil {
				f.Error(err)
				return
			}
			go serveNode(moved)
		})
	}
}

func (f *fixture) serverOf(socket *net.TCPConn) Server {
	return Server{
		Dup:   func() (int, error) { return sockutil.Dup(socket) },
		Reset: socket.Close,
		Dial:  func(ctx context.Context) (net.Conn, error) { return netns.Dial(ctx, f.ns, "tcp", "127.0.0.1:80", nil) },
	}
}

// count returns how many entries of a list of the fixture have a text.
func (f *fixture) count(list *[]string, text string) (n int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, entry := range *list {
		if strings.Contains(entry, text) {
			n++
		}
	}
	return n
}

// awaitHold returns the nth hold that was not moved.
func (f *fixture) awaitHold(n int) (h *Hold) {
	wait.Until(f, "a request is held", func() bool {
		f.mu.Lock()
		defer f.mu.Unlock()
		if len(f.held) > n {
			h = f.held[n]
		}
		return h != nil
	})
	return h
}

// A caller is a connection to the fixture's server.
type caller struct {
	*fixture
	conn   *net.TCPConn
	in     *bufio.Reader
	server *net.TCPConn
}

func (f *fixture) connect(host string) *caller {
	conn, err := netns.Dial(f.Context(), f.ns, "tcp", net.JoinHostPort(host, "80"), nil)
	f.must(err)
	f.Cleanup(func() { conn.Close() })
	_ = conn.SetDeadline(time.Now().Add(time.Minute))
	c := &caller{fixture: f, conn: conn.(*net.TCPConn), in: bufio.NewReader(conn)}
	for c.server == nil || c.server.RemoteAddr().String() != conn.LocalAddr().String() {
		c.server = <-f.accepted
	}
	return c
}

// connectUsed returns a connection that has carried one exchange.
func (f *fixture) connectUsed(host string) *caller {
	c := f.connect(host)
	c.send(get("/old", ""))
	c.expect("application /old ")
	return c
}

func (c *caller) watch() *caller {
	cookie := sockutil.Cookie(c.server)
	c.mu.Lock()
	c.sockets[cookie] = c.server
	c.mu.Unlock()
	c.must(sockutil.WithFD(c.server, func(fd int) error { return c.watcher.Watch(Socket(fd), cookie) }))
	return c
}

func (c *caller) send(texts ...string) {
	for _, text := range texts {
		if _, err := io.WriteString(c.conn, text); err != nil {
			c.Error(err)
		}
	}
}

func (c *caller) readBody() (string, error) {
	resp, err := http.ReadResponse(c.in, nil)
	if err != nil {
		return "", err
	}
	body, err := io.ReadAll(resp.Body)
	return string(body), err
}

// expect reads a response, and reports whether it has the wanted body.
func (c *caller) expect(want string) bool {
	c.Helper()
	body, err := c.readBody()
	if err != nil || body != want {
		c.Errorf("response = %.80q of %d bytes, %v; want %.80q of %d", body, len(body), err, want, len(want))
	}
	return err == nil && body == want
}

const key = "Trivet: k\r\n"

func get(path, fields string) string {
	return "GET " + path + " HTTP/1.1\r\nHost: shop\r\n" + fields + "\r\n"
}

func postHead(path, fields string, size int) string {
	return fmt.Sprintf("POST %s HTTP/1.1\r\nHost: shop\r\n%sContent-Length: %d\r\n\r\n", path, fields, size)
}
