//go:build e2e

package takeover

import (
	"errors"
	"fmt"
	"io"
	"runtime"
	"strings"
	"sync"
	"testing"

	"golang.org/x/sys/unix"

	"trivet/internal/sys/sockutil"
	"trivet/test/kit/wait"
)

var hosts = []string{"127.0.0.1", "::1"}

func TestFirstRequestWithKeyIsMoved(t *testing.T) {
	f := newFixture(t)
	large := strings.Repeat("0123456", 1<<20)
	for _, tc := range []struct {
		writes []string
		body   string
	}{
		{[]string{get("/new", key)}, ""},
		{[]string{get("/new", "Cookie: "+strings.Repeat("c", 30_000)+"\r\n"+key)}, ""},
		{[]string{postHead("/new", key, 2), "hi"}, "hi"},
		{[]string{postHead("/new", key, 40_001) + large[:40_001]}, large[:40_001]},
		{[]string{postHead("/new", key, len(large)) + large}, large},
		{[]string{"POST /new HTTP/1.1\r\nHost: shop\r\nTransfer-Encoding: chunked\r\n" + key + "\r\n", "2\r\nhi\r\n", "0\r\n\r\n"}, "hi"},
	} {
		for _, c := range []*caller{f.connectUsed(hosts[0]), f.connectUsed(hosts[1]), f.connect(hosts[0])} {
			c.watch().send(tc.writes...)
			c.expect("node /new " + tc.body)
			c.send(get("/next", ""))
			c.expect("node /next ")
		}
	}
	if n := f.count(&f.ran, "/new"); n > 0 {
		t.Errorf("the application got %d requests with the key", n)
	}
}

func TestMoveFailsBeforeServerCloses(t *testing.T) {
	f := newFixture(t)
	f.mu.Lock()
	f.keeps = true
	f.mu.Unlock()
	c := f.connectUsed(hosts[0]).watch()
	c.send(get("/new", key))
	hold, drained := f.awaitHold(0), make(chan error)
	go func() {
		runtime.LockOSThread() // the thread has its own capabilities, and ends with the goroutine
		header, sets := unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}, [2]unix.CapUserData{}
		err := unix.Capget(&header, &sets[0])
		sets[0].Effective &^= 1 << unix.CAP_NET_BIND_SERVICE
		if err = errors.Join(err, unix.Capset(&header, &sets[0])); err == nil {
			err = hold.Drain(f.Context(), f.serverOf(c.server))
		}
		drained <- err
	}()
	if err := <-drained; !errors.Is(err, errPrivilegedPort) || errors.Is(err, ErrReset) {
		t.Errorf("Drain() = %v, want %v", err, errPrivilegedPort)
	}
	hold.Close()
	c.expect("application /new ")
}

func TestMoveKeepsHalfClose(t *testing.T) {
	c := newFixture(t).connectUsed(hosts[0]).watch()
	c.send(get("/new", key))
	c.must(c.conn.CloseWrite())
	c.expect("node /new ")
	if _, err := c.in.ReadByte(); !errors.Is(err, io.EOF) {
		t.Errorf("read %v, want EOF", err)
	}
}

func TestRequestsWithoutKeyAreNotHeld(t *testing.T) {
	c := newFixture(t).connectUsed(hosts[0]).watch()
	c.send(get("/a", "") + postHead("/b", "", 6) + "trivet" + get("/c", ""))
	for _, want := range []string{"/a ", "/b trivet", "/c "} {
		c.expect("application " + want)
	}
	wait.Until(t, "all requests are reported", func() bool { return c.count(&c.passed, "/") == 3 })
	if len(c.held) > 0 || c.count(&c.ran, "/.trivet") > 0 {
		t.Errorf("%d requests were held, and the application saw %q", len(c.held), c.ran)
	}
}

// The socket looks idle while the server still owes the response to a pipelined request.
func TestOwedResponseComesFirst(t *testing.T) {
	for _, size := range []int{0, 1500, 100_000, 20 << 20} {
		t.Run(fmt.Sprint(size), func(t *testing.T) {
			c := newFixture(t).connect(hosts[size%3%2])
			c.send(get("/first", "") + get(fmt.Sprint("/slow?", size), ""))
			c.expect("application /first ")
			c.watch().send(get("/new", key))
			c.awaitLastRequest()
			close(c.release)
			c.expect("application /slow " + strings.Repeat(".", size))
			c.expect("node /new ")
		})
	}
}

// awaitLastRequest waits until the server's socket has been told that the caller has no room.
func (c *caller) awaitLastRequest() {
	wait.Until(c, "the window is closed", func() bool {
		var st state
		_ = sockutil.WithFD(c.server, func(fd int) (err error) { st, err = Socket(fd).state(); return err })
		return st.TCPInfo != nil && st.Snd_wnd == 0
	})
}

func TestServerThatClosesKeepsItsLastResponse(t *testing.T) {
	c := newFixture(t).connect(hosts[0])
	c.send(get("/first", "") + get("/last", ""))
	c.expect("application /first ")
	c.watch().send(get("/new", key))
	c.awaitLastRequest()
	close(c.release)
	c.expect("application /last ")
	if rest, _ := io.ReadAll(c.in); len(rest) > 0 {
		t.Errorf("the caller also got %q", rest)
	}
}

// Each caller keeps two requests in flight, and every tenth has the key.
func TestPipeliningCallersGetTheirOwnResponses(t *testing.T) {
	f := newFixture(t)
	var callers sync.WaitGroup
	for i := range 16 {
		c := f.connect(hosts[i%2])
		c.send(get("/0", ""), get("/1", ""))
		c.watch()
		callers.Go(func() {
			for n := range 100 {
				resp, err := c.readBody()
				if _, path, _ := strings.Cut(resp, " "); err != nil || path != fmt.Sprintf("/%d ", n) {
					t.Errorf("response %d = %q, %v", n, resp, err)
					return
				}
				c.send(get(fmt.Sprint("/", n+2), map[bool]string{true: key}[n%10 == 9]))
			}
		})
	}
	callers.Wait()
	if f.count(&f.ran, "/.trivet") == 0 {
		t.Error("no connection was moved")
	}
}

func TestBodyIsNoRequest(t *testing.T) {
	f := newFixture(t)
	body := get("/admin", key)
	const expect = "Expect: 100-continue\r\n"
	for name, start := range map[string]func() *caller{
		"unseen head": func() *caller {
			c := f.connectUsed(hosts[0])
			c.send(postHead("/upload", "", len(body)))
			return c.watch()
		},
		"unseen head and 100 Continue": func() *caller {
			c := f.connect(hosts[0])
			c.send(postHead("/upload", expect, len(body)))
			c.expect("")
			return c.watch()
		},
		"100 Continue": func() *caller {
			c := f.connectUsed(hosts[0]).watch()
			c.send(postHead("/upload", expect, len(body)))
			c.expect("")
			return c
		},
	} {
		c := start()
		c.send(body)
		if !c.expect("application /upload " + body) {
			t.Errorf("%s: the upload has changed", name)
		}
	}
}

func TestOnlyFollowedRequestIsCertain(t *testing.T) {
	large := strings.Repeat("x", 100_000)
	for name, tc := range map[string]struct{ request, body string }{
		"no body": {get("/a", ""), ""},
		"large":   {postHead("/a", "", len(large)) + large, large},
		"chunks":  {"POST /a HTTP/1.1\r\nHost: shop\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n", "hi"},
	} {
		t.Run(name, func(t *testing.T) {
			c := newFixture(t).connectUsed(hosts[0]).watch()
			c.watcher.SetClues("")
			for i := range 2 {
				c.send(tc.request)
				c.expect("application /a " + tc.body)
				if got := c.awaitHold(i).Certain; got != (i > 0) {
					t.Errorf("request %d: Certain = %t", i, got)
				}
			}
		})
	}
}

func TestIncompleteHeadIsReleased(t *testing.T) {
	c := newFixture(t).connectUsed(hosts[0]).watch()
	var before Progress
	received := func() (now Progress) {
		c.must(sockutil.WithFD(c.server, func(fd int) (err error) { now, err = Socket(fd).Progress(); return err }))
		return now
	}
	before = received()
	c.send("GET /a HTTP/1.1\r\n")
	wait.Until(t, "the server has the start", func() bool { return received() != before })
	c.send("Host: shop\r\n" + key + "\r\n")
	c.expect("application /a ")
	wait.Until(t, "the request is reported", func() bool { return c.count(&c.passed, "/a") == 1 })
}

// stall keeps the Watcher from renewing its lease, as if this process had died.
func (f *fixture) stall() (resume func()) {
	f.watcher.mu.Lock()
	return f.watcher.mu.Unlock
}

func TestHoldEndsWithoutTheNode(t *testing.T) {
	c := newFixture(t).connectUsed(hosts[0]).watch()
	defer c.stall()()
	c.send(get("/new", key))
	c.expect("application /new ")
}

func TestAnswerNeverReachesCaller(t *testing.T) {
	f := newFixture(t)
	f.keeps = true
	c := f.connectUsed(hosts[0]).watch()
	c.send(get("/new", key))
	h := f.awaitHold(0)
	f.must(h.Drain(t.Context(), f.serverOf(c.server)))
	f.watcher.Forget(h.first.Cookie)
	h.drained.Unwatch()
	if err := f.watcher.Watch(h.drained.Socket, h.first.Cookie); !errors.Is(err, ErrFiltered) {
		t.Errorf("Watch() = %v, want ErrFiltered", err)
	}
	h.Close()
	if got, _ := io.ReadAll(c.in); len(got) > 0 {
		t.Errorf("the caller got %q", got)
	}
}

// The callers never pause, so their segments arrive all through the moves.
func TestPoolWithoutPauses(t *testing.T) {
	f := newFixture(t)
	var pool []*caller
	for i := range 32 {
		c := f.connectUsed(hosts[i%2]).watch()
		f.must(c.conn.SetNoDelay(i%3 > 0))
		pool = append(pool, c)
	}
	var callers sync.WaitGroup
	for i, c := range pool {
		callers.Go(func() {
			body := strings.Repeat("x", []int{0, 100, 8000, 100_000, 400_000}[i%5])
			for _, to := range []string{"application", "application", "node", "node"} {
				c.send(postHead("/a", map[string]string{"node": key}[to], len(body)), body)
				if !c.expect(to + " /a " + body) {
					return
				}
			}
		})
	}
	callers.Wait()
}
