package fairshare

import (
	"maps"
	"net"
	"slices"
	"sync"
	"syscall"
	"time"
)

const (
	// A pool measures its sockets at least minSampleInterval apart, and for at most one part in
	// sampleShare of the time.
	minSampleInterval, sampleShare = 100 * time.Millisecond, 20
	// With more than manySockets, peers could fill too much memory in that interval. The pool then
	// checks the machine's total every surgeInterval, and measures at once if it has grown by surgeBytes.
	manySockets, surgeInterval, surgeBytes = 256, 10 * time.Millisecond, 32 << 20
	// backlogBytes is what a new socket may hold without paying at once. A probe must not be reset.
	backlogBytes = 32 << 10
	// A closed socket may keep flushedBytes of undelivered data for free, which is the usual case.
	// A tenant may leave orphanBytes that way in each flushTimeout.
	flushedBytes, orphanBytes = 8 << 10, 16 << 20
	// flushTimeout is how long the peer of a closed socket may read nothing. Linux gives up on
	// such a peer after about as long.
	flushTimeout = 4 * time.Minute
)

// A tcpConn is a [net.TCPConn], or a type that embeds one.
type tcpConn interface {
	net.Conn
	syscall.Conn
	CloseWrite() error
	SetLinger(sec int) error
}

// A socket is one whose kernel buffers an account pays for. Once added to a pool, it belongs to
// the goroutine that samples.
type socket struct {
	conn    tcpConn
	account *Account
	charged Cost

	// flushing is set if the pool owns conn, and closes it once its data is delivered.
	flushing bool
	// undelivered is that data's size, which last changed at movedAt.
	undelivered int
	movedAt     time.Time
}

// WatchSocket charges a for the kernel's buffers of a TCP connection until that is closed. The
// kernel counts them as memory of this process, and the peer decides how full they are. They are
// measured several times a second, and a connection whose buffers a cannot afford is reset.
//
// Call [Account.FlushSocket] before closing conn.
func (a *Account) WatchSocket(conn net.Conn) {
	tcp := unwrapTCP(conn)
	if a == nil || tcp == nil {
		return
	}
	limitUnsent(tcp)
	s := &socket{conn: tcp, account: a}
	// A whole backlog of full sockets can be accepted between two measurements.
	if usage, _ := measureSocket(tcp); usage.memory <= backlogBytes || s.update() {
		a.pool.addSocket(s)
	}
}

// FlushSocket prepares for closing a TCP connection gracefully. The kernel would keep undelivered
// data for minutes at nobody's expense, so the tenant of a pays until the peer has it.
// FlushSocket does not block. Nothing may be written to conn afterward.
func (a *Account) FlushSocket(conn net.Conn) {
	tcp := unwrapTCP(conn)
	if a == nil || tcp == nil {
		return
	}
	usage, open := measureSocket(tcp)
	if !open {
		return
	}
	if a.mayOrphan(usage.undelivered) || resetsOnClose(tcp) {
		dropReceived(tcp, usage)
		return
	}
	for a.parent != nil {
		a = a.parent // the connection's own account ends with it
	}
	s := &socket{account: a.Child(), flushing: true, movedAt: time.Now()}
	s.conn = duplicate(tcp)
	if s.conn == nil {
		_ = tcp.SetLinger(0)
		return
	}
	_ = tcp.CloseWrite() // the caller's Close no longer sends a FIN
	a.pool.addSocket(s)
}

// mayOrphan reports whether a closed socket may keep n bytes without paying for them.
func (a *Account) mayOrphan(n int) bool {
	if n == 0 || n > flushedBytes {
		return n == 0
	}
	a.pool.mu.Lock()
	defer a.pool.mu.Unlock()
	now := time.Since(a.pool.started)
	goneAt := max(a.requests.orphansGoneAt, now) + time.Duration(n)*(flushTimeout/orphanBytes)
	if goneAt > now+flushTimeout {
		return false
	}
	a.requests.orphansGoneAt = goneAt
	return true
}

// DropUnsent prepares for closing a TCP connection that no tenant pays for. If the peer has kept
// data from being sent or read, the kernel then resets the connection instead of keeping that for minutes.
func DropUnsent(conn net.Conn) {
	tcp := unwrapTCP(conn)
	if tcp == nil {
		return
	}
	if hasUnsent(tcp) {
		_ = tcp.SetLinger(0)
	}
	usage, _ := measureSocket(tcp)
	dropReceived(tcp, usage)
}

// FixReadBuffer stops or resumes the growth of a TCP connection's receive buffer. Fix it while no
// tenant pays, or the peer can make it grow to several MiB with segments out of order. It has no
// effect before Linux 5.14. Fixing the buffer of the listener would limit the window for good.
func FixReadBuffer(conn net.Conn, fixed bool) {
	if tcp := unwrapTCP(conn); tcp != nil {
		lockReadBuffer(tcp, fixed)
	}
}

// dropReceived makes closing conn a reset if it holds received data. Linux does that by itself
// only for data that could be read, and a closed socket would keep what follows a gap. Once the
// peer's FIN has arrived there is no gap, and the FIN itself takes memory.
func dropReceived(conn tcpConn, usage socketUsage) {
	if usage.memory > usage.undelivered && !hasReceivedFIN(conn) {
		_ = conn.SetLinger(0)
	}
}

// FlushOnClose returns a connection whose Close first calls [Account.FlushSocket]. conn must be a
// [net.TCPConn] or embed one; any other is returned as it is.
func (a *Account) FlushOnClose(conn net.Conn) net.Conn {
	tcp, ok := conn.(tcpConn)
	if !ok {
		return conn
	}
	return &flushingConn{tcp, sync.OnceFunc(func() { a.FlushSocket(tcp) })}
}

type flushingConn struct {
	tcpConn
	flush func()
}

func (c *flushingConn) Close() error {
	c.flush()
	return c.tcpConn.Close()
}

func unwrapTCP(conn net.Conn) tcpConn {
	for {
		wrapper, ok := conn.(interface{ NetConn() net.Conn })
		if !ok {
			tcp, _ := conn.(tcpConn)
			return tcp
		}
		conn = wrapper.NetConn()
	}
}

func (p *Pool) addSocket(s *socket) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.sockets == nil {
		p.sockets = make(map[*socket]struct{})
		time.AfterFunc(minSampleInterval, p.sampleSockets)
	}
	p.sockets[s] = struct{}{}
}

// sampleSockets updates the charges of all sockets, and repeats itself while there are any.
func (p *Pool) sampleSockets() {
	start := time.Now()
	p.mu.Lock()
	sockets := slices.Collect(maps.Keys(p.sockets))
	p.mu.Unlock()
	ended := slices.DeleteFunc(sockets, (*socket).update)
	// A process that was suspended must not stop measuring.
	interval := min(max(minSampleInterval, sampleShare*time.Since(start)), time.Second)

	p.mu.Lock()
	defer p.mu.Unlock()
	for _, s := range ended {
		delete(p.sockets, s)
	}
	switch {
	case len(p.sockets) == 0:
		p.sockets = nil
	case len(p.sockets) <= manySockets:
		time.AfterFunc(interval, p.sampleSockets)
	default:
		go func() {
			awaitSurge(interval, machineTCPBytes)
			p.sampleSockets()
		}()
	}
}

// awaitSurge returns once total has grown by surgeBytes, or after timeout.
func awaitSurge(timeout time.Duration, total func() int) {
	lowest := total()
	for end := time.Now().Add(timeout); time.Now().Before(end); {
		time.Sleep(surgeInterval)
		now := total()
		if now-lowest >= surgeBytes {
			return
		}
		lowest = min(lowest, now)
	}
}

// update brings the charge of s up to date, and reports whether s is still open.
func (s *socket) update() (open bool) {
	usage, open := measureSocket(s.conn)
	cost := Bytes(usage.memory)
	if s.flushing {
		cost.Files = 1
		if usage.undelivered != s.undelivered {
			s.undelivered, s.movedAt = usage.undelivered, time.Now()
		}
	}
	if open && !s.flushing && cost == s.charged {
		return true // most sockets are idle
	}
	s.account.Give(s.charged)
	s.charged = cost
	switch stalled := s.flushing && time.Since(s.movedAt) > flushTimeout; {
	case !open:
	case s.flushing && usage.undelivered == 0:
		dropReceived(s.conn, usage)
		_ = s.conn.Close()
	case !stalled && (cost == Cost{} || s.account.Take(cost, Urgent)):
		return true
	default:
		_ = s.conn.SetLinger(0)
		_ = s.conn.Close()
	}
	return false
}

// socketUsage describes the buffers of a socket, in bytes.
type socketUsage struct {
	// memory is what both directions take in the kernel.
	memory int
	// undelivered is the part of it for data that the peer has not acknowledged.
	undelivered int
}
