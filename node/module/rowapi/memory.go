//go:build linux

package rowapi

import (
	"cmp"
	"context"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/net/http2"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/limit"
	"trivet/internal/retry"
	"trivet/tunnel/carrier"
)

const (
	// Observers may hold maxObserverBytes together, and each tenant maxTenantBytes of that.
	maxTenantBytes, maxObserverBytes = 96 << 20, 288 << 20
	// callBytes is charged for each call, for its request, its window of 64 KiB and the state of
	// gRPC, which may keep a frame in a buffer of four times its size.
	callBytes = 1536 << 10
	// watchBytes covers a full subscription and the rows that were last taken from it.
	watchBytes = 8 << 20
	// scanBytes covers a page of the store and the copies of a block.
	scanBytes = 2 << 20
	// profileBytes covers the stacks of a profile that is being recorded.
	profileBytes = 12 << 20
	// frameBytes covers what gRPC queues for any frame, and refusalBytes a reply that quotes a
	// field of the header table.
	frameBytes, refusalBytes = 256, 16 << 10
	// freeQueueBytes lets a tenant at its limit cancel its calls, or learn why one is refused.
	freeQueueBytes = 2 * refusalBytes
	// valueBytes covers a condition's value in the filters of a call, and rankBytes a row of its top.
	valueBytes, rankBytes = 128, 96
)

func errNoMemory() error {
	return errs.Errorf(codes.ResourceExhausted, "your row requests use more than their share of this node's memory").
		WithHint("end some watches or queries, or try again later")
}

// A memory divides memory among the tenants of observers. When it is full, the tenant that holds
// the most loses a connection. The zero value is ready to use, and it is safe for concurrent use.
type memory struct {
	mu    sync.Mutex
	total int            // guarded by mu
	used  map[string]int // guarded by mu; by tenant
	conns map[*conn]int  // guarded by mu; the open ones and their bytes
}

// A stream is a connection from [streamrpc.NewListener].
type stream interface {
	net.Conn
	Peer() carrier.Peer
	Reset(cause error)
}

// A conn is an observer's connection, which pays for its calls until it is closed. A nil conn
// has no limits.
type conn struct {
	stream
	memory *memory
	tenant string
	cpu    *cpuShares
	in     *limit.FrameReader
	// queued estimates the replies that gRPC has not written, and queueCharge is the part of
	// that above freeQueueBytes.
	queued, queueCharge atomic.Int64
	// unpaid is the work of reading frames that is not yet charged. It belongs to the reader.
	unpaid time.Duration
	// ctx is done once the connection is closed.
	ctx    context.Context
	cancel context.CancelFunc
}

// A connAddr leads from the context of a call to its conn.
type connAddr struct {
	net.Addr
	conn *conn
}

// A listener turns the streams of observers into conns.
type listener struct {
	net.Listener
	memory *memory
	cpu    *cpuShares
}

func (l listener) Accept() (net.Conn, error) {
	accepted, err := l.Listener.Accept()
	st, ok := accepted.(stream)
	if !ok || st.Peer().ID.Role != pki.RoleClient {
		return accepted, err
	}
	m := l.memory
	c := &conn{stream: st, memory: m, tenant: st.Peer().ID.Tenant(), cpu: l.cpu}
	c.in = limit.NewFrameReader(st, 4<<10, c.admitFrame)
	c.ctx, c.cancel = context.WithCancel(context.Background())
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.conns == nil {
		m.conns, m.used = map[*conn]int{}, map[string]int{}
	}
	m.conns[c] = 0
	return c, nil
}

func (c *conn) LocalAddr() net.Addr { return connAddr{c.stream.LocalAddr(), c} }

func (c *conn) Read(p []byte) (int, error) { return c.in.Read(p) }

func (c *conn) Write(p []byte) (int, error) {
	if limit.EndsBacklog(p) {
		c.queued.Store(0)
		c.give(int(c.queueCharge.Swap(0)))
	}
	return c.stream.Write(p)
}

// admitFrame pays for the next frame and its reply, since pings and refused calls reach no handler.
func (c *conn) admitFrame() error {
	f, err := c.in.Next()
	if err != nil {
		return err
	}
	reply := frameBytes
	if f.Type == http2.FrameHeaders || f.Type == http2.FrameContinuation || f.Type == http2.FrameSettings {
		reply = refusalBytes + limit.EchoFactor*int(f.Length)
	}
	if c.queued.Add(int64(reply)) > freeQueueBytes {
		if !c.take(reply) {
			return errNoMemory()
		}
		c.queueCharge.Add(int64(reply))
	}
	c.unpaid += time.Duration(limit.FrameHeaderBytes+f.Length) * inputByteCost
	if c.unpaid >= callCost {
		m := c.cpu.open(c.tenant)
		defer m.close()
		if wait := m.charge(c.unpaid); wait > 0 {
			_ = retry.Sleep(c.ctx, wait) // the next read fails if the connection is closed
		}
		c.unpaid = 0
	}
	return nil
}

func (c *conn) Close() error {
	c.cancel()
	c.memory.mu.Lock()
	c.memory.removeLocked(c)
	c.memory.mu.Unlock()
	return c.stream.Close()
}

// findConn returns the connection of an observer's call, or nil.
func findConn(ctx context.Context) *conn {
	p, _ := peer.FromContext(ctx)
	addr, _ := p.LocalAddr.(connAddr)
	return addr.conn
}

// charge takes n bytes until release is called, which is idempotent.
func (c *conn) charge(n int) (release func(), _ error) {
	if c == nil {
		return func() {}, nil
	}
	if !c.take(n) {
		return nil, errNoMemory()
	}
	return sync.OnceFunc(func() { c.give(n) }), nil
}

// take reports whether c could be charged n bytes.
func (c *conn) take(n int) bool {
	m := c.memory
	m.mu.Lock()
	victims, ok := m.makeRoomLocked(c, n)
	if ok {
		m.addLocked(c, n)
	}
	m.mu.Unlock()
	for _, victim := range victims {
		victim.Reset(errNoMemory())
	}
	return ok
}

func (c *conn) give(n int) {
	c.memory.mu.Lock()
	defer c.memory.mu.Unlock()
	c.memory.addLocked(c, -n)
}

// makeRoomLocked reports whether c may have n more bytes. The caller must reset the victims.
func (m *memory) makeRoomLocked(c *conn, n int) (victims []*conn, ok bool) {
	wanted := m.used[c.tenant] + n
	if _, open := m.conns[c]; !open || wanted > maxTenantBytes {
		return nil, false
	}
	for m.total+n > maxObserverBytes {
		victim := c
		for other, size := range m.conns {
			if cmp.Or(m.used[other.tenant]-m.used[victim.tenant], size-m.conns[victim]) > 0 {
				victim = other
			}
		}
		// Tenants of about the same size would only take turns to evict each other.
		if m.used[victim.tenant] <= wanted+watchBytes {
			return victims, false
		}
		m.removeLocked(victim)
		victims = append(victims, victim)
	}
	return victims, true
}

func (m *memory) addLocked(c *conn, n int) {
	if _, open := m.conns[c]; !open {
		return
	}
	m.conns[c] += n
	m.used[c.tenant] += n
	m.total += n
	if m.used[c.tenant] == 0 {
		delete(m.used, c.tenant)
	}
}

func (m *memory) removeLocked(c *conn) {
	m.addLocked(c, -m.conns[c])
	delete(m.conns, c)
}
