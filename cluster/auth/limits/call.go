//go:build linux

package limits

import (
	"context"
	"encoding/binary"
	"path"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/retry"
)

const (
	// MaxMessageBytes is the size limit of every message that a server receives.
	MaxMessageBytes = 4 << 20
	// maxUserBytes is that of a user's ordinary message. It fits the largest intercept twice.
	maxUserBytes = 128 << 10
	// decodedFactor times a message's size limit is the memory that it may take once decoded.
	decodedFactor = 16

	// requestTimeout lets maxUserBytes arrive over the slowest supported link.
	requestTimeout = 10 * time.Second
	// A call stalls when it has queued bytes, and moves less than minProgress in stallTimeout.
	stallTimeout, minProgress = time.Minute, 64 << 10

	// maxWait is how long a handler may wait for turns and for its caller before it gets a message
	// out. It holds a state meanwhile, with every row that has since been replaced, so the write
	// budget bounds that memory only for a bounded time.
	maxWait = time.Minute
	// maxBusy bounds that time for a watch whatever it waits for, by closing its connection. It
	// leaves the handler time to explain a wait that has failed.
	maxBusy = maxWait + 5*time.Second

	// reasonTooLarge is also the state machine's reason for this.
	reasonTooLarge = "TOO_LARGE"
)

// bulkMethods carry payload, environments or process lists in the upstream contracts.
var bulkMethods = map[string]bool{
	"Tunnel": true, "ReconnectClient": true, "ArriveAsAgent": true, "ReconnectAgent": true, "ReviewIntercept": true, "ReportProcess": true,
}

// A call is one stream of a conn. It is charged until the stream has closed and its handler
// has returned. The Limiter's lock guards it.
type call struct {
	conn *conn
	// party is whose call it was when it began.
	party party
	// arrived is closed when the request is complete, or known to be larger than maxUserBytes.
	arrived chan struct{}

	// delegated marks a call of [Delegate], which charges all of its CPU time. It never changes.
	delegated bool

	open, running bool
	// isTunnel is set once a Tunnel has answered. A tunnel may stall, and its bytes are cheap.
	isTunnel  bool
	sendDelay time.Duration // what the last message of a tunnel left to pay
	method    string
	maxBytes  int // of one message

	charged int // the sum that the holding includes

	headers  int // once decoded
	echo     int // the most that a refusal can quote of them
	received int // all DATA so far
	declared int // the length of the first message, if known
	unread   int // DATA that the handler has not taken
	buffers  int // the memory that holds unread
	unsent   int // of the handler's messages
	// unsentSizes divides unsent into messages, oldest first.
	unsentSizes []int
	// working is the memory of the largest message, or what [Keep] has charged. A handler keeps
	// its request, and a watch what it has sent.
	working int
	// parts holds what [KeepPart] has charged, and partBytes its sum.
	parts     map[string]int
	partBytes int

	moved   int // bytes since the call last made progress
	stalled time.Duration
	// sending is set while the handler is in SendMsg. waited counts toward maxWait.
	sending bool
	waited  time.Duration
	// busy is set between [Busy] and [Idle]. busyFor is the part of that time since the last message.
	busy    bool
	busyFor time.Duration
	// lastTurn is when the handler's latest turn ended, and workTime what [Work] has charged.
	lastTurn time.Time
	workTime time.Duration
	// metered is set while the handler is in [Meter].
	metered atomic.Bool
}

func newCall(c *conn) *call { return &call{conn: c, open: true, arrived: make(chan struct{})} }

type callKey struct{}

// callOf returns the call of a handler's context, or nil if the caller is exempt.
func callOf(ctx context.Context) *call {
	c, _ := ctx.Value(callKey{}).(*call)
	return c
}

// recharge brings the holding up to date after a change of the call.
func (c *call) recharge() {
	var n int
	if c.open || c.running {
		n = c.replyBytes() + c.headers + c.buffers + c.working + c.partBytes
	}
	c.conn.grow(n - c.charged)
	c.charged = n
}

// replyBytes returns the memory that gRPC's queue may hold for the call. callBytes covers a
// refusal that quotes a field of the header table.
func (c *call) replyBytes() int {
	return callBytes + c.echo + c.unsent + len(c.unsentSizes)*messageBytes
}

// price returns the cost of n bytes of messages.
func (c *call) price(n int) float64 {
	if c.isTunnel {
		return float64(n) * tunnelByteCost
	}
	return float64(n) * byteCost
}

// addData records n bytes that take the given memory and begin with start.
func (c *call) addData(n, memory int, start []byte) {
	if n == 0 {
		return
	}
	if c.received == 0 && len(start) >= prefixBytes {
		c.declared = int(binary.BigEndian.Uint32(start[1:]))
	}
	c.received += n
	c.unread += n
	c.buffers += memory
	if c.requestSize() > maxUserBytes {
		c.markArrived()
	}
}

// markSent records that n bytes of the handler's messages have been written.
func (c *call) markSent(n int) {
	c.unsent -= n
	c.moved += n
	for len(c.unsentSizes) > 0 && n >= c.unsentSizes[0] {
		n -= c.unsentSizes[0]
		c.unsentSizes = c.unsentSizes[1:]
	}
	if len(c.unsentSizes) > 0 {
		c.unsentSizes[0] -= n
	}
	c.recharge()
}

// requestSize returns a lower bound for the size of a call's only message.
func (c *call) requestSize() int { return max(c.declared, c.received-prefixBytes) }

func (c *call) markArrived() {
	select {
	case <-c.arrived:
	default:
		close(c.arrived)
	}
}

// hasStalled must be called once in each sweepInterval.
func (c *call) hasStalled() bool {
	if c.busy {
		c.busyFor += sweepInterval
		if c.busyFor > maxBusy {
			return true
		}
	}
	if c.sending && !c.isTunnel {
		c.waited += sweepInterval
		if c.waited > maxWait {
			return true
		}
	}
	if c.isTunnel || c.unread+c.unsent == 0 || c.moved >= minProgress {
		c.stalled, c.moved = 0, 0
		return false
	}
	c.stalled += sweepInterval
	return c.stalled > stallTimeout
}

// The remaining methods take the Limiter's lock.

// run calls handler if the account has room for the call.
func (c *call) run(isStream bool, handler func() error) error {
	c.conn.reclassify()
	isWatch := isStream && path.Base(c.method) != "Tunnel"
	if err := c.begin(isWatch); err != nil {
		return err
	}
	defer c.finish(isWatch)
	return handler()
}

func (c *call) begin(isWatch bool) error {
	l := c.conn.limiter
	l.mu.Lock()
	defer l.mu.Unlock()
	a := c.conn.account
	if a == nil || !c.open {
		return errs.Errorf(codes.Canceled, "the call has ended")
	}
	if err := a.checkRoom(0); err != nil {
		return c.refuse("memory", err)
	}
	if isWatch {
		// Each watch wakes for every change of the state, which its memory does not pay for.
		if float64(a.watches) >= a.pool.accountWatches {
			return c.refuse("watches", errs.Errorf(codes.ResourceExhausted, "%s reached the limit of %d open watches on this server", a.party, a.watches).
				WithHint("close some, or raise limits.watchesPerTenant on the servers"))
		}
		c.conn.addWatches(1)
	}
	c.running, c.party, c.maxBytes = true, a.party, maxUserBytes
	if a.class == System || (a.class != Ungranted && bulkMethods[path.Base(c.method)]) {
		c.maxBytes = MaxMessageBytes
	}
	return nil
}

func (c *call) finish(isWatch bool) {
	c.conn.limiter.mu.Lock()
	defer c.conn.limiter.mu.Unlock()
	if isWatch {
		c.conn.addWatches(-1)
	}
	c.running, c.busy = false, false
	c.recharge()
}

// refuse counts err and returns it as a status. The lock must be held.
func (c *call) refuse(limit string, err error) error {
	c.conn.limiter.refused[limit]++
	if c.conn.plaintext {
		return errs.PlainStatus(err)
	}
	return errs.Status(err)
}

// awaitRequest waits for the only message of a call, so that gRPC need not.
func (c *call) awaitRequest(ctx context.Context) error {
	var late bool
	select {
	case <-c.arrived:
	case <-ctx.Done():
		return errs.Status(ctx.Err())
	case <-time.After(requestTimeout):
		late = true
	}
	c.conn.limiter.mu.Lock()
	defer c.conn.limiter.mu.Unlock()
	if late {
		return c.refuse("time", errs.Errorf(codes.DeadlineExceeded, "the request did not arrive within %s", requestTimeout))
	}
	return c.checkSize(c.requestSize())
}

// checkSize requires the lock.
func (c *call) checkSize(n int) error {
	if n <= c.maxBytes {
		return nil
	}
	return c.refuse("size", errs.New(codes.ResourceExhausted, reasonTooLarge, "the request has %d bytes, limit is %d", n, c.maxBytes))
}

// take admits a message of n bytes that will need the given memory once it is decoded.
func (c *call) take(n, decoded int) error {
	c.conn.limiter.mu.Lock()
	defer c.conn.limiter.mu.Unlock()
	defer c.recharge()
	taken := min(n+prefixBytes, c.unread)
	c.buffers -= c.buffers * taken / max(c.unread, 1)
	c.unread -= taken
	c.moved += taken
	if err := c.checkSize(n); err != nil {
		return err
	}
	if limit := decodedFactor * c.maxBytes; decoded > limit {
		return c.refuse("size", errs.New(codes.ResourceExhausted, reasonTooLarge, "the request would take more than %d bytes once decoded", limit))
	}
	if a := c.conn.account; a != nil && float64(decoded) > a.pool.accountBytes*fullShare {
		return c.refuse("size", errs.New(codes.ResourceExhausted, reasonTooLarge, "the request would take %d bytes once decoded, more than %s may use", decoded, a.party))
	}
	c.conn.spend(messageCost + c.price(decoded))
	c.working = max(c.working, decoded)
	return nil
}

// send runs f, which sends a message of a stream, once the caller's earlier ones are paid for.
func (c *call) send(ctx context.Context, f func() error) error {
	l := c.conn.limiter
	l.mu.Lock()
	c.sending = true
	// A tunnel waits only for the cost of frames, so that the tenant's lists do not stall it.
	debt := c.sendDelay
	if a := c.conn.account; a != nil && !c.isTunnel {
		debt = time.Until(a.workPaidAt)
	}
	l.mu.Unlock()
	defer func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		c.sending, c.waited, c.busyFor = false, 0, 0
	}()
	if debt >= minDelay {
		if err := retry.Sleep(ctx, debt); err != nil {
			return errs.Status(err)
		}
	}
	return f()
}

// queue charges a message of n bytes that the handler sends.
func (c *call) queue(n int) {
	c.conn.limiter.mu.Lock()
	defer c.conn.limiter.mu.Unlock()
	c.isTunnel = path.Base(c.method) == "Tunnel"
	if a := c.conn.account; a != nil && c.sending && !c.isTunnel {
		a.spendWork(time.Now(), messageCost+c.price(n)) // a watch's caller need send nothing that could be delayed
	} else {
		c.sendDelay = c.conn.spend(messageCost + c.price(n))
	}
	c.unsent += prefixBytes + n
	c.unsentSizes = append(c.unsentSizes, prefixBytes+n)
	c.working = max(c.working, n)
	c.recharge()
}
