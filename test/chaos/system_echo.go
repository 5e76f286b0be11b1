//go:build linux

package chaos

import (
	"bufio"
	"bytes"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"time"
)

// Headers of the echo protocol.
const (
	backendHeader  = "X-Backend"  // the name of the responding pod or user
	sourceHeader   = "X-Source"   // the caller's IP address as seen by the backend
	checksumHeader = "X-Checksum" // the SHA-256 of the request body as received
	filterHeader   = "X-Dev"
)

// exchangeTimeout exceeds the 30 s for which a tunnel waits to resume.
const exchangeTimeout = 45 * time.Second

// errWrongData marks the failures that no fault excuses. errWrongBytes is one of them.
var (
	errWrongData  = errors.New("wrong data")
	errWrongBytes = fmt.Errorf("%w", errWrongData)
)

// serveEcho echoes request bodies and upgraded connections until ctx is done.
func serveEcho(ctx context.Context, ln net.Listener, name string) {
	echo := func(w http.ResponseWriter, req *http.Request) {
		source, _, _ := net.SplitHostPort(req.RemoteAddr)
		w.Header().Set(backendHeader, name)
		w.Header().Set(sourceHeader, source)
		if req.Header.Get("Upgrade") != "" {
			echoStream(ctx, w)
			return
		}
		body, err := io.ReadAll(req.Body)
		if err != nil {
			panic(http.ErrAbortHandler)
		}
		w.Header().Set(checksumHeader, checksum(body))
		_, _ = w.Write(body) // the caller reports failures
	}
	server := &http.Server{
		Handler:           http.HandlerFunc(echo),
		ReadHeaderTimeout: time.Hour,
		Protocols:         new(http.Protocols),
		ErrorLog:          log.New(io.Discard, "", 0),
	}
	server.Protocols.SetHTTP1(true)
	server.Protocols.SetUnencryptedHTTP2(true)
	defer context.AfterFunc(ctx, func() { _ = server.Close() })()
	_ = server.Serve(ln)
}

func echoStream(ctx context.Context, w http.ResponseWriter) {
	setUpgrade(w.Header())
	w.WriteHeader(http.StatusSwitchingProtocols)
	conn, buffered, err := http.NewResponseController(w).Hijack()
	if err != nil {
		return
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	_, _ = io.Copy(conn, buffered) // the caller reports failures
}

func setUpgrade(h http.Header) {
	h.Set("Connection", "Upgrade")
	h.Set("Upgrade", "websocket")
}

func checksum(data []byte) string { return fmt.Sprintf("%x", sha256.Sum256(data)) }

// An echoConn is a connection to serveEcho.
type echoConn struct {
	conn   net.Conn
	reader *bufio.Reader
	route  *route
	stop   func() bool
	// backend is set by the first response.
	backend string
}

// connect returns a connection that lasts until it is closed or ctx is done.
func (rt *route) connect(ctx context.Context) (*echoConn, error) {
	dialCtx, cancel := context.WithTimeout(ctx, exchangeTimeout)
	defer cancel()
	conn, err := rt.dial(dialCtx)
	if err != nil {
		return nil, err
	}
	return &echoConn{conn: conn, reader: bufio.NewReader(conn), route: rt, stop: context.AfterFunc(ctx, func() { conn.Close() })}, nil
}

func (c *echoConn) close() {
	c.stop()
	c.conn.Close()
}

// request echoes size random bytes on a new connection.
func (rt *route) request(ctx context.Context, size int) (backend string, err error) {
	c, err := rt.connect(ctx)
	if err != nil {
		return "", err
	}
	defer c.close()
	sent := randomBytes(size)
	header, body, err := c.roundTrip(http.MethodPost, http.Header{}, sent)
	if err != nil {
		return "", err
	}
	if header.Get(checksumHeader) != checksum(sent) {
		return "", fmt.Errorf("%w: %s received a different request body", errWrongBytes, c.backend)
	}
	return c.backend, readEcho(body, sent)
}

// openStream returns a connection for use with exchange.
func (rt *route) openStream(ctx context.Context) (*echoConn, error) {
	c, err := rt.connect(ctx)
	if err != nil {
		return nil, err
	}
	header := http.Header{}
	setUpgrade(header)
	if _, _, err := c.roundTrip(http.MethodGet, header, nil); err != nil {
		c.close()
		return nil, err
	}
	return c, nil
}

// roundTrip sends a request and checks that a permitted backend responds.
func (c *echoConn) roundTrip(method string, header http.Header, body []byte) (http.Header, io.Reader, error) {
	rt := c.route
	req, err := http.NewRequest(method, "http://echo/", bytes.NewReader(body))
	if err != nil {
		return nil, nil, err
	}
	req.Header = header
	req.Header.Set(filterHeader, rt.backend)
	if err := errors.Join(c.conn.SetDeadline(time.Now().Add(exchangeTimeout)), req.Write(c.conn)); err != nil {
		return nil, nil, err
	}
	resp, err := http.ReadResponse(c.reader, req)
	if err != nil {
		return nil, nil, err
	}
	c.backend = resp.Header.Get(backendHeader)
	switch source := resp.Header.Get(sourceHeader); {
	case c.backend == "":
		err = errors.New(resp.Status)
	case c.backend != rt.backend && c.backend != rt.fallback:
		err = fmt.Errorf("%w: a request for %s reached %s", errWrongData, rt.backend, c.backend)
	case rt.source != "" && source != rt.source:
		err = fmt.Errorf("%w: source address is %s, want %s", errWrongData, source, rt.source)
	}
	return resp.Header, resp.Body, err
}

// exchange echoes size random bytes, which must fit into the socket buffers.
func (c *echoConn) exchange(size int) error {
	sent := randomBytes(size)
	if err := c.conn.SetDeadline(time.Now().Add(exchangeTimeout)); err != nil {
		return err
	}
	if _, err := c.conn.Write(sent); err != nil {
		return err
	}
	return readEcho(c.reader, sent)
}

// readEcho reads len(sent) bytes. It compares them as they come, because the last one never
// would if another was lost.
func readEcho(r io.Reader, sent []byte) error {
	got := make([]byte, len(sent))
	for at := 0; at < len(sent); {
		n, err := r.Read(got[at:])
		for end := at + n; at < end; at++ {
			if got[at] != sent[at] {
				return fmt.Errorf("%w: the echo of %d bytes differs from byte %d on", errWrongBytes, len(sent), at)
			}
		}
		if err != nil && at < len(sent) {
			return err
		}
	}
	return nil
}

func randomBytes(n int) []byte {
	data := make([]byte, n)
	_, _ = rand.Read(data) // never fails
	return data
}
