//go:build linux

package podapi

import (
	"errors"
	"net"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"

	"trivet/internal/fairshare"
	"trivet/internal/http/httpfilter"
)

const (
	// maxSteps limits the steps of filters and the bytes of requests, which take about as long,
	// for each pod and second. That is about 6% of a CPU.
	maxSteps = 4 << 20
	// headExpansion is the memory for a byte of a head with many short fields.
	headExpansion = 32
	// readAhead is the size of net/http's read buffer.
	readAhead = 4096
	// requestSteps is the work for any request.
	requestSteps = 1024
)

// connCost is for a connection's goroutines and buffers.
var connCost = fairshare.Cost{Bytes: 32 << 10, Files: 1}

var errNoMemory = errors.New("pod has used up its share of memory")

// A share is what one pod may cost.
type share struct {
	account *fairshare.Account
	steps   *rate.Limiter
}

func newShare(account *fairshare.Account) share {
	return share{account, rate.NewLimiter(maxSteps, httpfilter.PortSteps)}
}

// spend waits until the pod may have taken the given steps. The number of its connections
// bounds that wait.
func (s share) spend(steps int) {
	time.Sleep(s.steps.ReserveN(time.Now(), min(steps, httpfilter.PortSteps)).Delay())
	s.account.Spend(time.Duration(steps+requestSteps) * httpfilter.StepTime)
}

// A limitedListener closes the connections that its pod cannot afford.
type limitedListener struct {
	net.Listener
	share share
}

func (l limitedListener) Accept() (net.Conn, error) {
	for {
		conn, err := l.Listener.Accept()
		if err != nil {
			return nil, err
		}
		if l.share.account.Take(connCost, fairshare.Normal) {
			l.share.account.WatchSocket(conn)
			return &limitedConn{Conn: l.share.account.FlushOnClose(conn), share: l.share}, nil
		}
		fairshare.DropUnsent(conn)
		_ = conn.Close()
		l.share.spend(requestSteps)
	}
}

// A limitedConn pays for a request from its first byte until the server lets go of it, which can be
// long after the response.
type limitedConn struct {
	net.Conn
	share  share
	held   atomic.Int64 // bytes
	closed atomic.Bool
}

func (c *limitedConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if n == 0 {
		return 0, err
	}
	if !c.share.account.Take(fairshare.Bytes(n*headExpansion), fairshare.Normal) {
		return 0, errNoMemory
	}
	c.held.Add(int64(n * headExpansion))
	if c.closed.Load() {
		c.releaseRequest()
	}
	c.share.spend(n)
	return n, err
}

// Idle implements appapi.IdleConn. The server may have buffered a part of the next request.
func (c *limitedConn) Idle() {
	buffered := min(c.held.Load(), readAhead*headExpansion)
	c.share.account.Give(fairshare.Cost{Bytes: c.held.Swap(buffered) - buffered})
}

func (c *limitedConn) Close() error {
	if !c.closed.Swap(true) {
		c.share.account.Give(connCost)
	}
	c.releaseRequest()
	return c.Conn.Close()
}

func (c *limitedConn) releaseRequest() { c.share.account.Give(fairshare.Cost{Bytes: c.held.Swap(0)}) }
