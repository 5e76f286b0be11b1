//go:build linux

package ipc

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"trivet/internal/health"
	"trivet/internal/runtime/selfprofile"
	"trivet/internal/sys/sockutil"
)

// ErrGone reports that the connection to the supervisor is closed.
var ErrGone = errors.New("supervisor connection closed")

// welcomeTimeout bounds the handshake.
const welcomeTimeout = 10 * time.Second

// Client is a child process's end of the connection.
type Client struct {
	conn    *conn
	metrics func(io.Writer) error
	done    chan struct{}
	// On holds the handover callbacks. Set it before calling Run.
	On Events

	pingedAt  atomic.Pointer[time.Time] // nil unless a ping is unanswered
	inspector atomic.Pointer[func() any]
	listing   sync.Mutex // serializes Processes

	mu      sync.Mutex
	nextID  uint64                   // guarded by mu
	pending map[uint64]chan response // guarded by mu; nil after Run returns
}

type response struct {
	m     *message
	files []*os.File
}

// Events are callbacks for the handover between two traffic processes. Run calls
// them one at a time, and they must not block.
type Events struct {
	// Activate makes this process the active one.
	Activate func()
	// Retire reports that the next process is ready. Respond with Client.Retired.
	Retire func()
	// Withdraw asks the process to stop stealing and to exit after its last connection.
	// Retire may still follow.
	Withdraw func()
	// Reregister asks the process to describe the node to the manager again.
	Reregister func()
}

// Connect takes ownership of socket and performs the handshake. It also returns the
// heartbeat map if Welcome.SharedHeartbeat is set. Run calls metrics to serve
// scrapes.
func Connect(socket *os.File, metrics func(io.Writer) error) (*Client, Welcome, *os.File, error) {
	c, err := newConn(socket)
	if err != nil {
		return nil, Welcome{}, nil, err
	}
	w, beat, err := handshake(c)
	if err != nil {
		c.close()
		return nil, Welcome{}, nil, err
	}
	return &Client{
		conn: c, metrics: metrics, done: make(chan struct{}), pending: map[uint64]chan response{},
	}, w, beat, nil
}

func handshake(c *conn) (Welcome, *os.File, error) {
	if err := c.write(&message{Kind: kindHello}, nil); err != nil {
		return Welcome{}, nil, err
	}
	_ = c.c.SetReadDeadline(time.Now().Add(welcomeTimeout))
	m, files, err := c.read()
	_ = c.c.SetReadDeadline(time.Time{})
	switch {
	case errors.Is(err, io.EOF):
		return Welcome{}, nil, ErrGone
	case err != nil:
		return Welcome{}, nil, err
	case m.Kind != kindWelcome || m.Welcome == nil:
		err = fmt.Errorf("handshake: got %q message, want welcome", m.Kind)
	case m.Welcome.SharedHeartbeat != (len(files) == 1):
		err = fmt.Errorf("handshake: unexpected descriptor count %d", len(files))
	}
	if err != nil {
		sockutil.CloseFiles(files)
		return Welcome{}, nil, err
	}
	if len(files) == 0 {
		return *m.Welcome, nil, nil
	}
	return *m.Welcome, files[0], nil
}

// Run handles messages from the supervisor and returns nil when the connection
// closes. Calls that expect a response need it to be running.
func (c *Client) Run() error {
	var profiles sync.WaitGroup
	defer profiles.Wait()
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	defer c.failCalls()
	for {
		m, files, err := c.conn.read()
		if err != nil {
			if errors.Is(err, io.EOF) || errors.Is(err, net.ErrClosed) {
				return nil
			}
			return err
		}
		switch m.Kind {
		case kindAttached, kindDetached, kindListening:
			c.deliverResponse(m, files)
		case kindPing:
			c.pingedAt.Store(nil)
			sockutil.CloseFiles(files)
		case kindMetrics:
			writePipe(files, c.metrics)
		case kindProfile:
			profiles.Go(func() { serveProfile(ctx, m, files, selfprofile.Take) })
		case kindInspect:
			writePipe(files, c.writeSnapshot)
		default:
			c.dispatchEvent(m, files)
		}
	}
}

func (c *Client) dispatchEvent(m *message, files []*os.File) {
	switch {
	case m.Kind == kindActivate && c.On.Activate != nil:
		c.On.Activate()
	case m.Kind == kindRetire && c.On.Retire != nil:
		c.On.Retire()
	case m.Kind == kindWithdraw && c.On.Withdraw != nil:
		c.On.Withdraw()
	case m.Kind == kindReregister && c.On.Reregister != nil:
		c.On.Reregister()
	}
	sockutil.CloseFiles(files)
}

func (c *Client) deliverResponse(m *message, files []*os.File) {
	c.mu.Lock()
	defer c.mu.Unlock()
	w := c.pending[m.ID]
	if w == nil {
		sockutil.CloseFiles(files) // the call was abandoned
		return
	}
	delete(c.pending, m.ID)
	w <- response{m, files} // buffered; never blocks
}

// failCalls makes pending and future calls return ErrGone.
func (c *Client) failCalls() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.pending = nil
	close(c.done)
}

// call sends a request and waits for the response. The caller must close its
// files.
func (c *Client) call(ctx context.Context, m *message) (response, error) {
	w := make(chan response, 1)
	c.mu.Lock()
	if c.pending == nil {
		c.mu.Unlock()
		return response{}, ErrGone
	}
	c.nextID++
	m.ID = c.nextID
	c.pending[m.ID] = w
	c.mu.Unlock()
	if err := c.conn.write(m, nil); err != nil {
		c.abandonCall(m.ID, w)
		return response{}, err
	}
	select {
	case a := <-w:
		if a.m.Error != "" {
			sockutil.CloseFiles(a.files)
			return response{}, errors.New(a.m.Error)
		}
		return a, nil
	case <-c.done:
		c.abandonCall(m.ID, w)
		return response{}, ErrGone
	case <-ctx.Done():
		c.abandonCall(m.ID, w)
		return response{}, ctx.Err()
	}
}

// abandonCall unregisters a call and closes the files of a response that raced with
// it.
func (c *Client) abandonCall(id uint64, w chan response) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.pending, id)
	select {
	case a := <-w:
		sockutil.CloseFiles(a.files)
	default:
	}
}

// Attach returns the descriptors of a pod's attachment, which the supervisor
// creates if necessary. The caller must close them.
func (c *Client) Attach(ctx context.Context, r AttachRequest) (Attached, []*os.File, error) {
	a, err := c.call(ctx, &message{Kind: kindAttach, Attach: &r})
	if err != nil {
		return Attached{}, nil, err
	}
	if a.m.Attached == nil {
		sockutil.CloseFiles(a.files)
		return Attached{}, nil, errors.New("attach response has no attachment")
	}
	return *a.m.Attached, a.files, nil
}

// Detach closes the attachment of the pod with the given UID.
func (c *Client) Detach(ctx context.Context, uid string) error {
	_, err := c.call(ctx, &message{Kind: kindDetach, Detach: uid})
	return err
}

// Heartbeat sends a heartbeat.
func (c *Client) Heartbeat() error { return c.conn.write(&message{Kind: kindHeartbeat}, nil) }

// ReportBug reports a hang. A critical one asks the supervisor to replace the child at once. A warning
// explains why the child withholds its heartbeat, until the next report. The supervisor logs stack, because
// the child's last records can be lost. ReportBug does nothing if the supervisor is gone, which ends the child.
func (c *Client) ReportBug(bug health.Check, stack string) {
	_ = c.conn.write(&message{Kind: kindBug, Bug: bug, Stack: stack}, nil)
}

// Ping returns how long the supervisor has left the last ping unanswered. If it has
// answered, Ping sends another and returns zero.
func (c *Client) Ping() time.Duration {
	if at := c.pingedAt.Load(); at != nil {
		return time.Since(*at)
	}
	c.pingedAt.Store(new(time.Now()))
	if c.conn.write(&message{Kind: kindPing}, nil) != nil {
		c.pingedAt.Store(nil)
	}
	return 0
}

// Status reports the traffic process's status.
func (c *Client) Status(s Status) error {
	return c.conn.write(&message{Kind: kindStatus, Status: &s}, nil)
}

// Ready reports that this process can replace the active one.
func (c *Client) Ready() error { return c.conn.write(&message{Kind: kindReady}, nil) }

// Retired reports that this process has stopped accepting.
func (c *Client) Retired() error { return c.conn.write(&message{Kind: kindRetired}, nil) }

// Listen returns the listener for direct client connections, or nil if it is
// disabled. The caller must close it.
func (c *Client) Listen(ctx context.Context) (*os.File, error) {
	a, err := c.call(ctx, &message{Kind: kindListen})
	if err != nil || len(a.files) == 0 {
		return nil, err
	}
	return a.files[0], nil
}

// Done returns a channel that is closed when Run returns.
func (c *Client) Done() <-chan struct{} { return c.done }

// Close closes the connection.
func (c *Client) Close() error { return c.conn.close() }
