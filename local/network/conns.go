// This file forwards the connections of a local command, and delivers the data
// that is still in flight when the command exits.

package network

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"trivet/internal/errs"
	"trivet/internal/timing/retry"
	"trivet/tunnel"
	"trivet/tunnel/carrier"
)

const (
	// MaxConns limits the connections of a Group. More are refused with a warning.
	MaxConns = 16384
	// settleTime lets the last packets of a command leave the kernel's queues.
	settleTime = 20 * time.Millisecond
)

var errFull = fmt.Errorf("refused a connection: the limit of %d is reached", MaxConns)

// A Group owns the goroutines of forwarded connections. It is safe for concurrent use.
type Group struct {
	warn             func(error)
	ctx, running     context.Context // canceled by Close, and running also by Drain
	stop, beginDrain context.CancelFunc

	mu sync.Mutex // orders Go and Close
	wg sync.WaitGroup
	// reads counts the reads from local connections, as a sign of progress.
	active, reads atomic.Int64
	// roundTrips has a counter for each address that was reached through the pod.
	roundTrips map[netip.AddrPort]*atomic.Int64 // guarded by mu
}

// NewGroup returns a Group that reports problems to warn. The caller must close it.
func NewGroup(warn func(error)) *Group {
	g := &Group{warn: warn, roundTrips: map[netip.AddrPort]*atomic.Int64{}}
	g.ctx, g.stop = context.WithCancel(context.Background())
	g.running, g.beginDrain = context.WithCancel(g.ctx)
	return g
}

// Running returns a context that Drain and Close cancel.
func (g *Group) Running() context.Context { return g.running }

// Go serves one connection in a goroutine, whose context Close cancels. It returns false
// if the group is full or closed.
func (g *Group) Go(serve func(context.Context)) bool {
	if g.active.Load() >= MaxConns {
		g.warn(errFull)
		return false
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.ctx.Err() != nil {
		return false
	}
	g.active.Add(1)
	g.wg.Go(func() {
		defer g.active.Add(-1)
		serve(g.ctx)
	})
	return true
}

// Serve passes the connections of ln to serve, which owns them, until ln is closed.
func (g *Group) Serve(ln net.Listener, serve func(context.Context, net.Conn)) {
	for {
		conn, err := ln.Accept()
		switch {
		case errors.Is(err, net.ErrClosed):
			return
		case err != nil:
			g.warn(err) // probably out of descriptors
			if retry.Sleep(g.ctx, time.Second) != nil {
				return
			}
		case !g.Go(func(ctx context.Context) { serve(ctx, conn) }):
			tunnel.Reset(conn)
		}
	}
}

// A Forward leads a "tcp" or "udp" address to a fixed destination.
type Forward struct {
	Config           net.ListenConfig
	Network, Address string
	Dial             DialFunc
	// ToCommand is set if Dial reaches the command. Otherwise the command is the caller.
	ToCommand bool
}

// Listen opens the socket of f, and serves it in a goroutine of wg until it is closed.
// The socket is nil after an error.
func (g *Group) Listen(f Forward, wg *sync.WaitGroup) (io.Closer, error) {
	if f.Network == "udp" {
		pc, err := f.Config.ListenPacket(context.Background(), f.Network, f.Address)
		if err == nil {
			wg.Go(func() { g.ServePackets(pc, f.Dial) })
		}
		return pc, err
	}
	ln, err := f.Config.Listen(context.Background(), f.Network, f.Address)
	if err != nil {
		return nil, err
	}
	wg.Go(func() {
		g.Serve(ln, func(ctx context.Context, accepted net.Conn) {
			switch dialed, err := f.Dial(ctx); {
			case err != nil:
				tunnel.Reset(accepted) // it is too late to refuse the connection
			case f.ToCommand:
				g.Splice(dialed, accepted)
			default:
				g.Splice(accepted, dialed)
			}
		})
	})
	return ln, nil
}

// Splice is like [tunnel.Splice] for a connection of the command and one to its peer.
// It warns if a tunnel fails. Call it from a goroutine of the group.
func (g *Group) Splice(local, remote net.Conn) {
	watched := &watchedConn{Conn: local, group: g, remote: remote, stop: func() bool { return false }}
	defer func() { watched.stop() }()
	st, ok := remote.(*carrier.Stream)
	if !ok {
		tunnel.Splice(g.ctx, watched, remote)
		return
	}
	watched.roundTrips = g.findCounter(st.Request().GetPod().GetDial().GetAddress())
	err := carrier.Splice(g.ctx, st, watched)
	if err != nil && g.ctx.Err() == nil && errs.Reason(err) != tunnel.ReasonDisconnected && !errors.Is(err, net.ErrClosed) {
		e := Explain(err, "connection to %s ended", st.Request().GetPod().GetDial().GetAddress())
		if e.Reason == carrier.ReasonLost {
			e = e.WithSubject("tunnel") // all connections end with it
		}
		g.warn(e)
	}
}

// findCounter returns the counter of round trips for an address, or nil if there are too many.
func (g *Group) findCounter(address string) *atomic.Int64 {
	g.mu.Lock()
	defer g.mu.Unlock()
	to, err := netip.ParseAddrPort(address)
	if err == nil && g.roundTrips[to] == nil && len(g.roundTrips) < maxEntries {
		g.roundTrips[to] = new(atomic.Int64)
	}
	return g.roundTrips[to]
}

// RoundTrips returns the number of round trips that the command has made through the pod so far, by
// the result of name for each peer. One begins when the command sends data on a new connection, or
// after it has received some.
func (g *Group) RoundTrips(name func(netip.AddrPort) string) map[string]int {
	g.mu.Lock()
	defer g.mu.Unlock()
	counts := map[string]int{}
	for to, n := range g.roundTrips {
		counts[name(to)] += int(n.Load())
	}
	return counts
}

// A watchedConn counts the command's round trips, and keeps Drain from waiting for a response that
// the command cannot read.
type watchedConn struct {
	net.Conn
	group  *Group
	remote net.Conn
	stop   func() bool
	// roundTrips may be nil. sending is set if the command was the last to send.
	roundTrips *atomic.Int64
	sending    atomic.Bool
}

func (c *watchedConn) Write(p []byte) (int, error) {
	c.sending.Store(false)
	return c.Conn.Write(p)
}

func (c *watchedConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.group.reads.Add(1)
	if n > 0 && c.roundTrips != nil {
		if continues := c.sending.Swap(true); !continues {
			c.roundTrips.Add(1)
		}
	}
	// The command has sent everything. Once it has exited, nobody reads the response.
	if errors.Is(err, io.EOF) {
		c.stop = context.AfterFunc(c.group.running, func() {
			tunnel.ResetOnClose(c.remote, false)
			_ = c.remote.Close() // delivers the data written so far
		})
	}
	return n, err
}

// A gatherBuffer fills two packets of the sandbox's network.
type gatherBuffer [127 << 10]byte

var gatherBuffers = sync.Pool{New: func() any { return new(gatherBuffer) }}

// WritePrefix writes a prefix of blocks in one call for [carrier.Splice]. The copy costs
// less than a packet for each block.
func (c *watchedConn) WritePrefix(blocks [][]byte) (int, error) {
	buf := gatherBuffers.Get().(*gatherBuffer)
	defer gatherBuffers.Put(buf)
	n := 0
	for _, block := range blocks {
		n += copy(buf[n:], block)
	}
	return c.Write(buf[:n])
}

func (c *watchedConn) NetConn() net.Conn { return c.Conn }
func (c *watchedConn) CloseWrite() error { return tunnel.CloseWrite(c.Conn) }

// Drain waits until all data of a command that has exited is written to the remote
// connections. It fails if ctx is done or nothing moves for [tunnel.DrainTimeout].
func (g *Group) Drain(ctx context.Context) error {
	g.beginDrain()
	reads, movedAt := g.reads.Load(), time.Now()
	for {
		err := retry.Sleep(ctx, settleTime)
		if n := g.reads.Load(); n != reads {
			reads, movedAt = n, time.Now()
		}
		switch active := g.active.Load(); {
		case active == 0:
			return nil
		case err != nil, time.Since(movedAt) > tunnel.DrainTimeout:
			return fmt.Errorf("%d connections were reset before they had delivered the command's data", active)
		}
	}
}

// Close resets the remaining connections and waits for their goroutines.
func (g *Group) Close() {
	g.mu.Lock()
	g.stop()
	g.mu.Unlock()
	g.wg.Wait()
}
