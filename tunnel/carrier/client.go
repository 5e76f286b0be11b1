package carrier

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/timing/retry"
	carrierv1 "trivet/proto/trivet/carrier/v1"
)

// Bounds of the delay between attempts to connect.
const (
	redialMin = 20 * time.Millisecond
	redialMax = time.Second
)

// ClientConfig configures a Client.
type ClientConfig struct {
	Config
	// Dial connects to the node and returns a name for the path. attempt counts from 0
	// to MaxPaths-1, and each value should select a different path, best first. Attempts
	// overlap when one is slow. Dial returns ErrNoPath to skip an attempt.
	Dial func(ctx context.Context, attempt int) (conn net.Conn, path string, err error)
	// HeadStart, if not nil, can lengthen the time after which an attempt counts as slow. It is
	// called before each round of attempts.
	HeadStart func() time.Duration
	// Grant, if not nil, returns the current session grant.
	Grant func() []byte
	// OnConnect, if not nil, is called for each new carrier. stalled is how long open
	// streams waited for it, or 0 if there were none.
	OnConnect func(path string, stalled time.Duration)
	// OnError, if not nil, is called when a carrier or a round of attempts fails.
	OnError func(error)
}

// A Client maintains a carrier to one node.
type Client struct {
	endpoint
	config ClientConfig

	// endpoint.mu guards the remaining fields.
	current *mux // takes new streams; nil until the node has accepted it
	lastErr error
}

// NewClient starts connecting in the background. The caller must close the Client.
func NewClient(cfg ClientConfig) *Client {
	c := &Client{config: cfg}
	c.init(cfg.Config)
	c.wg.Go(c.run)
	return c
}

// Ready reports whether the client has a carrier for new streams. The channel is
// closed when the result may have changed.
func (c *Client) Ready() (bool, <-chan struct{}) {
	m, changed := c.connectedMux()
	return m != nil, changed
}

// Err returns the most recent connection error, or nil after a success.
func (c *Client) Err() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.lastErr
}

func (c *Client) connectedMux() (*mux, <-chan struct{}) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.current == nil || c.current.state != stateConnected {
		return nil, c.changed.Next()
	}
	return c.current, c.changed.Next()
}

// Open starts a stream to the node. It waits for a carrier and for room under the
// node's stream limit, but not for a response.
func (c *Client) Open(ctx context.Context, req *carrierv1.Open) (*Stream, error) {
	for {
		m, changed := c.connectedMux()
		if m != nil {
			if st, err := m.open(ctx, req); errs.Reason(err) != ReasonNoCarrier {
				return st, err
			}
		}
		select {
		case <-changed:
		case <-c.ctx.Done():
			return nil, errClosed
		case <-ctx.Done():
			return nil, errs.New(codes.Unavailable, ReasonNoCarrier, "connect to node: %w", cmp.Or(c.Err(), context.Cause(ctx)))
		}
	}
}

// Reconnect replaces the carrier, for example when a better path has become
// available. Streams continue.
func (c *Client) Reconnect() {
	if m, _ := c.connectedMux(); m != nil {
		m.mu.Lock()
		defer m.mu.Unlock()
		if m.link != nil {
			m.link.fail(errReplaced)
		}
	}
}

// run starts a mux whenever the previous one ends or its node process retires.
func (c *Client) run() {
	backoff := retry.Backoff{Min: redialMin, Max: redialMax}
	for {
		d := &redialer{client: c, started: make(chan *mux, 1)}
		_, _ = rand.Read(d.id[:]) // never fails
		c.wg.Go(d.run)
		m := <-d.started
		if m == nil {
			return
		}
		c.setCurrent(m)
		select {
		case <-m.goingAway:
		case <-m.done:
		}
		c.setCurrent(nil)
		if time.Since(m.created) > redialMax {
			backoff.Reset()
		}
		if backoff.Wait(c.ctx) != nil {
			return
		}
	}
}

func (c *Client) setCurrent(m *mux) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.current = m
	c.changed.Broadcast()
}

func (c *Client) setErr(err error) {
	c.mu.Lock()
	c.lastErr = err
	c.changed.Broadcast()
	c.mu.Unlock()
	if err != nil && c.config.OnError != nil {
		c.config.OnError(err)
	}
}

// A redialer supplies one mux with carriers.
type redialer struct {
	client *Client
	id     muxID
	// started receives the mux once the node has accepted it.
	started chan *mux

	// Only run accesses the remaining fields.
	mux     *mux   // nil until the node has accepted it
	process string // the node process that holds mux
	// generation grows with each Hello, so that the node can refuse one that arrives late.
	generation uint64
}

// run dials carriers until the mux ends or the client is closed.
func (d *redialer) run() {
	defer close(d.started)
	c := d.client
	backoff := retry.Backoff{Min: redialMin, Max: redialMax}
	for {
		l, err := d.connect()
		stable := false
		if err == nil {
			start := time.Now()
			err = d.mux.serve(l)
			stable = time.Since(start) > redialMax
		}
		if c.ctx.Err() != nil {
			return
		}
		c.cfg.Logger.Debug("carrier disconnected", "err", err)
		// A carrier that was replaced, or that a retiring node closed, has not failed.
		expected := d.mux != nil && (isClosed(d.mux.goingAway) || errors.Is(err, errReplaced))
		if !expected {
			c.setErr(err)
		}
		switch {
		case d.mux != nil && isClosed(d.mux.done):
			return
		case stable:
			// The path worked until now, so the first attempt needs no pause.
			backoff.Reset()
		case backoff.Wait(c.ctx) != nil:
			return
		}
	}
}

func isClosed(ch <-chan struct{}) bool {
	select {
	case <-ch:
		return true
	default:
		return false
	}
}

// connect returns a new carrier that is attached to the mux.
func (d *redialer) connect() (*link, error) {
	c := d.client
	l, err := c.dialFastest(d.process)
	if err != nil {
		return nil, err
	}
	defer context.AfterFunc(c.ctx, func() { l.conn.Close() })()
	var stalled time.Duration
	offset, err := d.exchangeHello(l)
	if err == nil {
		stalled, err = d.mux.attach(l, d.generation, offset)
	}
	if err != nil {
		l.conn.Close()
		return nil, err
	}
	c.setErr(nil)
	if c.config.OnConnect != nil {
		c.config.OnConnect(l.path, stalled)
	}
	return l, nil
}

// exchangeHello creates or resumes the mux and returns the node's receive offset.
func (d *redialer) exchangeHello(l *link) (offset uint64, err error) {
	c, m := d.client, d.mux
	d.generation++
	hello := &carrierv1.Hello{MuxId: d.id[:], Generation: d.generation, Resume: m != nil, MaxStreams: uint32(c.cfg.MaxStreams)}
	if c.config.Grant != nil {
		hello.Grant = c.config.Grant()
	}
	if m != nil {
		hello.Received, err = m.beginResume(d.generation)
		if err != nil {
			return 0, err
		}
	}
	// The other paths are no longer racing, so do not wait long for this one.
	if err := errors.Join(l.conn.SetDeadline(time.Now().Add(2*minPingTimeout+4*l.handshakeRTT)), l.writeMessage(hello)); err != nil {
		return 0, err
	}
	var welcome carrierv1.Welcome
	if err := l.readMessage(&welcome); err != nil {
		return 0, fmt.Errorf("read welcome: %w", err)
	}
	if welcome.GetError() != nil {
		return 0, d.handleRefusal(&welcome)
	}
	if m == nil {
		c.mu.Lock()
		d.mux, d.process = c.addMuxLocked(d.id, l, "", true, welcome.GetMaxStreams()), welcome.GetProcess()
		c.mu.Unlock()
		d.started <- d.mux
		if _, err := d.mux.beginResume(d.generation); err != nil {
			return 0, err
		}
	}
	return welcome.GetReceived(), l.conn.SetDeadline(time.Time{})
}

// handleRefusal returns the error in welcome. If the node has lost the mux, it also ends it.
func (d *redialer) handleRefusal(welcome *carrierv1.Welcome) error {
	refusal := welcome.GetError()
	if m := d.mux; m != nil && refusal.GetReason() == ReasonLost {
		if welcome.GetProcess() != d.process {
			refusal.Message = "trivet has restarted on the node" // which the new process cannot know
		}
		m.mu.Lock()
		m.endLocked(decodeError(refusal))
		m.mu.Unlock()
	}
	return decodeError(refusal)
}
