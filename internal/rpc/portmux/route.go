package portmux

import (
	"crypto/tls"
	"errors"
	"io"
	"net"
	"os"
	"slices"
	"syscall"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/limit"
	"trivet/internal/retry"
)

// RelayPreamble is the prefix of the relay protocol.
const RelayPreamble = "TRVT"

// tlsHandshake is the content type of a TLS record that starts a handshake
// (RFC 8446, section 5.1), and so the first byte of a TLS connection.
const tlsHandshake = "\x16"

// httpStarts are the first four bytes of plain HTTP requests; "PRI " is HTTP/2
// without TLS.
var httpStarts = []string{"GET ", "HEAD", "POST", "PUT ", "DELE", "CONN", "OPTI", "TRAC", "PATC", "PRI "}

// Limits on draining a rejected connection; see rejectAndDrain.
const (
	lingerTime  = time.Second
	lingerBytes = 64 << 10
)

// refusalDelay keeps a refused peer from making handshakes in a tight loop.
const refusalDelay = 500 * time.Millisecond

// withHelloHook returns a copy of conf that moves a connection to stageHello, waits for a
// CPU, and sets conn.noALPN if there is no common protocol.
// crypto/tls has no typed error for that, and tolerates clients that
// offer no ALPN, or only http/1.1 to an h2 server.
func (m *Mux) withHelloHook(conf *tls.Config) *tls.Config {
	conf = conf.Clone()
	conf.MinVersion = max(conf.MinVersion, tls.VersionTLS13)
	choose := conf.GetConfigForClient
	conf.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		var chosen *tls.Config
		if choose != nil {
			var err error
			if chosen, err = choose(hello); err != nil {
				return nil, err
			}
		}
		offered := conf.NextProtos
		if chosen != nil {
			offered = chosen.NextProtos
		}
		if c, ok := hello.Conn.(*conn); ok {
			m.pending.enter(c, stageHello)
			if err := m.startSigning(c); err != nil {
				return nil, err
			}
			c.noALPN = !slices.ContainsFunc(hello.SupportedProtos, func(p string) bool {
				return slices.Contains(offered, p)
			})
		}
		return chosen, nil
	}
	return conf
}

// handle routes c. The relay handler runs in this goroutine.
func (m *Mux) handle(c *conn) {
	defer m.wg.Done()
	defer m.disown(c)
	handler := m.route(c)
	c.stopRouting()
	if handler != nil {
		handler(c)
	}
}

// route detects the protocol of c and delivers or rejects it. For the relay protocol it
// returns the handler to run.
func (m *Mux) route(c *conn) func(net.Conn) {
	if err := c.SetDeadline(time.Now().Add(m.opts.HandshakeTimeout)); err != nil {
		m.reject(c, ReasonPeerClosed, err)
		return nil
	}
	start, err := c.peek()
	if slices.Contains(httpStarts, start) && acceptUpgrade(c) {
		start, err = c.peek()
	}
	switch {
	case err != nil:
		m.reject(c, ioReason(err, ReasonPeerClosed), err)
	case start == tlsHandshake:
		m.handshake(c)
	case start == RelayPreamble:
		return m.relayHandler(c)
	case slices.Contains(httpStarts, start):
		m.reject(c, ReasonHTTP, nil)
	default:
		m.reject(c, ReasonUnknown, nil)
	}
	return nil
}

// peek returns the bytes that identify the protocol: one for TLS, otherwise four. Read replays them.
func (c *conn) peek() (string, error) {
	buf := make([]byte, len(RelayPreamble))
	n, err := io.ReadAtLeast(c.Conn, buf, 1)
	if err == nil && string(buf[:1]) == tlsHandshake {
		c.prefix = buf[:n]
		return tlsHandshake, nil
	}
	if err == nil {
		_, err = io.ReadFull(c.Conn, buf[n:])
	}
	if err != nil {
		return "", err
	}
	c.prefix = buf
	return string(buf), nil
}

func (m *Mux) relayHandler(c *conn) func(net.Conn) {
	if err := c.SetDeadline(time.Time{}); err != nil {
		m.reject(c, ReasonPeerClosed, err)
		return nil
	}
	m.mu.Lock()
	h := m.relay
	m.mu.Unlock()
	if h == nil {
		m.reject(c, ReasonNoHandler, nil)
	}
	return h
}

// handshake does the TLS handshake and hands the connection to its listener.
func (m *Mux) handshake(c *conn) {
	tc := tls.Server(c, m.conf)
	c.handshake = new(limit.Handshake)
	err := tc.Handshake()
	c.handshake = nil
	c.stopSigning()
	if err != nil {
		m.rejectAndDrain(c, handshakeReason(c, err), err)
		return
	}
	state := tc.ConnectionState()
	if state.Version < tls.VersionTLS13 { // GetConfigForClient may have lowered MinVersion
		m.rejectAndDrain(c, ReasonHandshake, nil)
		return
	}
	m.mu.Lock()
	l := m.listeners[state.NegotiatedProtocol]
	m.mu.Unlock()
	if l == nil || state.NegotiatedProtocol == "" {
		m.rejectAndDrain(c, ReasonALPN, nil)
		return
	}
	if err := c.SetDeadline(time.Time{}); err != nil {
		m.reject(c, ReasonPeerClosed, err)
		return
	}
	if m.isFull() && (m.opts.Exempt == nil || !m.opts.Exempt(state)) {
		m.rejectWithStatus(c, tc, ReasonConnLimit, codes.Unavailable, "server has reached its connection limit; try another one")
		return
	}
	switch {
	case len(state.PeerCertificates) == 0:
		// A peer without a certificate stays under the limits for pending connections.
		m.pending.enter(c, stageAnonymous)
	case state.NegotiatedProtocol == m.opts.AnonymousALPN:
		m.trackCertificate(c, state)
		m.pending.enter(c, stageAnonymous)
	default:
		if err := m.admitPeer(c, state); err != nil {
			_ = retry.Sleep(c.routing, refusalDelay) // it only ends sooner
			m.rejectWithStatus(c, tc, ReasonRefused, errs.Code(err), err.Error())
			return
		}
	}
	if reason, ok := m.deliver(c, l, tc); !ok {
		m.reject(c, reason, nil)
	}
}

// admitPeer applies Options.Admit to a peer with a certificate.
func (m *Mux) admitPeer(c *conn, state tls.ConnectionState) error {
	admission, err := m.opts.Admit(state, c)
	if err != nil {
		return err
	}
	if admission.Release != nil {
		c.onClose = append(c.onClose, admission.Release)
	}
	if admission.Unprivileged {
		c.unprivileged.Store(true)
		m.pending.enter(c, stageUnprivileged)
	} else {
		c.Authenticated()
	}
	m.trackCertificate(c, state)
	return nil
}

// isFull ignores pending connections, or a flood could use up MaxConns.
func (m *Mux) isFull() bool {
	return m.open.Load()-int64(m.pending.count()) >= int64(m.opts.MaxConns)
}

// deliver transfers ownership of c to l atomically, so that shutdown cannot miss it.
func (m *Mux) deliver(c *conn, l *listener, tc *tls.Conn) (Reason, bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	reason, ok := l.deliver(tc)
	if ok {
		delete(m.owned, c)
	}
	return reason, ok
}

// rejectAndDrain rejects a connection after a TLS alert. Closing a socket with
// unread data sends a reset that can discard the alert, so it half-closes and
// drains briefly first.
func (m *Mux) rejectAndDrain(c *conn, reason Reason, err error) {
	// This comes first, because err can hold the peer's parsed certificate, of several MiB.
	m.report(c, reason, err)
	defer c.Close()
	if reason == ReasonTimeout || reason == ReasonPeerClosed || c.CloseWrite() != nil {
		return
	}
	if c.SetReadDeadline(time.Now().Add(lingerTime)) == nil {
		_, _ = io.CopyN(io.Discard, c.Conn, lingerBytes)
	}
}

// handshakeReason classifies a handshake error.
func handshakeReason(c *conn, err error) Reason {
	var identity *errs.Error
	switch {
	case c.noALPN:
		return ReasonALPN
	case errors.Is(err, limit.ErrHandshakeTooLarge), errors.As(err, &identity):
		return ReasonCertificate
	}
	return ioReason(err, ReasonHandshake)
}

// ioReason classifies an I/O error, defaulting to fallback.
func ioReason(err error, fallback Reason) Reason {
	switch {
	case errors.Is(err, os.ErrDeadlineExceeded):
		return ReasonTimeout
	case errors.Is(err, io.EOF), errors.Is(err, io.ErrUnexpectedEOF),
		errors.Is(err, syscall.ECONNRESET), errors.Is(err, syscall.EPIPE):
		return ReasonPeerClosed
	}
	return fallback
}
