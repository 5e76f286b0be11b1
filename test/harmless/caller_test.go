//go:build e2e

package harmless

import (
	"bufio"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"net/netip"
	"os"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"trivet/dev/launch"
	"trivet/internal/sys/netns"
	"trivet/internal/timing/retry"
)

// developer is the X-Conn header of the developer's responses.
const developer = "developer"

// raceWindow is how close to the idle timeout a request races with the close on any connection.
const raceWindow = 20 * time.Millisecond

var (
	errWrongAnswer = errors.New("wrong answer")
	lastID         atomic.Int64
)

// A count is a column of the results.
type count int

const (
	sent          count = iota // requests that match nothing
	broken                     // of those, ended by a close, a reset or a proxy's error
	raced                      // the same after a gap within raceWindow, apart so that their noise hides no other loss
	late                       // not answered within shortDeadline, if the caller has it
	retransmitted              // sent again by the caller's kernel
	closedFirst                // connections that a caller found closed before it sent, which is no loss
	moved                      // connections from before the start whose other end changed
	numCounts
)

var countNames = [numCounts]string{"sent", "broken", "raced", "late", "retransmitted", "closed first", "moved"}

type tally [numCounts]atomic.Int64

// A caller sends POSTs on a connection that it keeps, and never repeats one. Package net/http
// would hide whether it saw a close before or after sending.
type caller struct {
	ns   *netns.Handle
	addr netip.AddrPort
	port int // of the server
	// name begins the path of each request.
	name    string
	random  *rand.Rand
	timeout time.Duration
	// match, if set, is a header line that makes this a busy caller. Every second request has it.
	match string
	round *round
	tally *tally
	// direct is set unless addr is that of a proxy.
	direct bool

	conn *net.TCPConn
	in   *bufio.Reader
	// oldPeer is the X-Conn header that conn had before the round's start, until that changes.
	oldPeer string
	// answered and reached are set by the first answer of anyone, and of the developer.
	answered, reached atomic.Bool
}

// nextGap returns the time from a response to the next request.
func (c *caller) nextGap() time.Duration {
	between := func(from, to time.Duration) time.Duration {
		return from + time.Duration(c.random.Int64N(int64(to-from)))
	}
	switch n := c.random.IntN(10); {
	case c.match != "":
		return between(200*time.Millisecond, 400*time.Millisecond)
	case n < 5: // a delay of one retransmission would cross the timeout
		return idleTimeout + between(-200*time.Millisecond, -raceWindow)
	case n < 8: // the request races with the close
		return idleTimeout + between(-raceWindow, raceWindow)
	}
	return between(0, idleTimeout)
}

func (c *caller) run(ctx context.Context) {
	defer c.hangUp()
	for i, gap := 0, time.Duration(0); retry.Sleep(ctx, gap) == nil; i, gap = i+1, c.nextGap() {
		if c.match != "" && i%2 == 1 {
			c.sendMatching()
		} else {
			c.sendUnmatched(gap)
		}
	}
}

// sendMatching ignores failures: a request may be with the developer when the intercept ends.
func (c *caller) sendMatching() {
	if peer, _ := c.post(c.match); peer == developer {
		c.reached.Store(true)
	}
}

func (c *caller) sendUnmatched(gap time.Duration) {
	c.tally[sent].Add(1)
	switch peer, err := c.post(""); {
	case peer == developer, errors.Is(err, errWrongAnswer):
		c.round.t.Errorf("%s: answer from connection %q: %v", c.name, peer, err)
	case err == nil:
	case errors.Is(err, os.ErrDeadlineExceeded) && c.timeout == shortDeadline:
		c.tally[late].Add(1)
	case gap >= idleTimeout-raceWindow:
		c.tally[raced].Add(1)
	default:
		c.tally[broken].Add(1)
		c.round.t.Logf("%s, port %d, %v: %v", c.name, c.port, c.round.phase.Load(), err)
	}
}

// post sends a request with an optional header line, and returns the X-Conn header of the response.
func (c *caller) post(header string) (peer string, err error) {
	body := make([]byte, 1+c.random.IntN(4000))
	if c.random.IntN(50) == 0 {
		body = make([]byte, 100_000)
	}
	for i := range body {
		body[i] = 'a' + byte(c.random.Uint32()%26)
	}
	path := fmt.Sprintf("/%s/%d", c.name, lastID.Add(1))
	request := fmt.Appendf(nil, "POST %s HTTP/1.1\r\nHost: p%d\r\n%sContent-Length: %d\r\n\r\n%s", path, c.port, header, len(body), body)
	want := fmt.Sprintf("%s %x", path, sha256.Sum256(body))

	deadline := time.Now().Add(c.timeout)
	if err := c.connect(); err != nil {
		return "", err
	}
	_ = c.conn.SetDeadline(deadline)
	before := c.countRetransmissions()
	if c.isClosed() {
		c.tally[closedFirst].Add(1)
		c.hangUp()
		if err := c.connect(); err != nil {
			return "", err
		}
		_ = c.conn.SetDeadline(deadline)
		before = 0
	}
	resp, got, err := c.exchange(request)
	if header == "" && c.countRetransmissions() > before {
		c.tally[retransmitted].Add(1)
	}
	if err != nil {
		c.hangUp()
		return "", err
	}
	peer = resp.Header.Get("X-Conn")
	c.notePeer(peer)
	if resp.Close {
		c.hangUp()
	}
	switch {
	case peer == "":
		return "", fmt.Errorf("status %s", resp.Status)
	case peer != developer && string(got) != want:
		return peer, fmt.Errorf("%w %q, want %q", errWrongAnswer, got, want)
	}
	c.answered.Store(true)
	return peer, nil
}

func (c *caller) exchange(request []byte) (*http.Response, []byte, error) {
	if _, err := c.conn.Write(request); err != nil {
		return nil, nil, err
	}
	resp, err := http.ReadResponse(c.in, nil)
	if err != nil {
		return nil, nil, err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	return resp, body, err
}

// notePeer counts a connection that the node has taken over.
func (c *caller) notePeer(peer string) {
	switch {
	case !c.direct:
	case c.round.phase.Load() == beforeStart:
		c.oldPeer = peer
	case c.oldPeer != "" && peer != c.oldPeer:
		c.oldPeer = ""
		c.tally[moved].Add(1)
		c.round.moved.Store(true)
	}
}

func (c *caller) connect() error {
	if c.conn != nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), waitTimeout)
	defer cancel()
	conn, err := launch.Dial(ctx, c.ns, c.addr.String())
	if err == nil {
		c.conn, c.in = conn.(*net.TCPConn), bufio.NewReader(conn)
	}
	return err
}

func (c *caller) hangUp() {
	if c.conn != nil {
		c.conn.Close()
	}
	c.conn, c.oldPeer = nil, ""
}

func (c *caller) control(use func(fd int)) {
	if raw, err := c.conn.SyscallConn(); err == nil {
		_ = raw.Control(func(fd uintptr) { use(int(fd)) })
	}
}

func (c *caller) isClosed() (closed bool) {
	c.control(func(fd int) {
		_, _, err := unix.Recvfrom(fd, make([]byte, 1), unix.MSG_PEEK)
		closed = !errors.Is(err, unix.EAGAIN)
	})
	return closed
}

// countRetransmissions leaves out those that the peer has reported as needless, which a busy
// machine causes.
func (c *caller) countRetransmissions() (n int) {
	c.control(func(fd int) {
		if info, err := unix.GetsockoptTCPInfo(fd, unix.IPPROTO_TCP, unix.TCP_INFO); err == nil {
			n = int(info.Total_retrans) - int(info.Dsack_dups)
		}
	})
	return n
}
