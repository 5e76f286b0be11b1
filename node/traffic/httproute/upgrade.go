package httproute

import (
	"context"
	"crypto/rand"
	"io"
	"net"
	"net/http"
	"sync"
	"sync/atomic"

	"trivet/tunnel"
)

// serveUpgraded continues after the default destination has accepted "Upgrade: h2c".
// Both peers now regard the HTTP/1 request as stream 1 (RFC 7540, section 3.2), which
// package net/http does not support. So a placeholder request is inserted into the
// caller's input, and removed again from the output to the server.
func (s *serveState) serveUpgraded(ctx context.Context, caller, server net.Conn, isHEAD bool) {
	opened := make(chan struct{})
	u := &upgradedConn{Conn: server, path: "/" + rand.Text(), opened: opened, markOpened: sync.OnceFunc(func() { close(opened) })}
	defer u.Close()
	defer context.AfterFunc(ctx, func() { tunnel.Reset(caller) })()
	preface, ok := readPreface(caller)
	if !ok {
		tunnel.Reset(caller)
		return
	}
	method := http.MethodGet
	if isHEAD {
		method = http.MethodHead
	}
	s.serveHTTP2(ctx, tunnel.WithPrefix(caller, appendFirstRequest(preface, method, u.path)), u)
}

// readPreface reads a client's preface, including its SETTINGS frame.
func readPreface(r io.Reader) ([]byte, bool) {
	b := make([]byte, len(http2Preface)+frameHeaderSize)
	header := b[len(http2Preface):]
	if _, err := io.ReadFull(r, b); err != nil || !isSettingsFrame(header) {
		return nil, false
	}
	settings := make([]byte, frameLength(header))
	_, err := io.ReadFull(r, settings)
	return append(b, settings...), err == nil
}

// appendFirstRequest appends a HEADERS frame for stream 1. Its fields are literals without
// indexing (RFC 7541, section 6.2.2), which leave the compression state unchanged.
func appendFirstRequest(b []byte, method, path string) []byte {
	var block []byte
	for _, field := range [][2]string{{":method", method}, {":scheme", "http"}, {":path", path}} {
		block = append(block, 0)
		for _, text := range field {
			block = append(append(block, byte(len(text))), text...)
		}
	}
	b = append(b, 0, 0, byte(len(block)), frameHeaders, flagEndStream|flagEndHeaders, 0, 0, 0, 1)
	return append(b, block...)
}

// An upgradedConn is a server connection on which the response for stream 1 is due. It is
// used for nothing else.
type upgradedConn struct {
	net.Conn
	// path identifies the placeholder request.
	path string
	// dropNext is set when the next write is the placeholder. Reads wait until opened is
	// closed, because the response may have arrived already.
	dropNext   atomic.Bool
	opened     <-chan struct{}
	markOpened func()
}

func (u *upgradedConn) respond(w http.ResponseWriter, r *http.Request) {
	defer u.Close()
	cc, err := newClientConn(r.Context(), u, tunnelWindow)
	if err != nil {
		panic(http.ErrAbortHandler)
	}
	u.dropNext.Store(true)
	resp, err := cc.RoundTrip(newOutgoing(r.Context(), r))
	if err != nil || copyResponse(w, resp) != nil {
		panic(http.ErrAbortHandler)
	}
}

func (u *upgradedConn) Read(p []byte) (int, error) {
	<-u.opened
	return u.Conn.Read(p)
}

func (u *upgradedConn) Write(p []byte) (int, error) {
	if u.dropNext.Swap(false) {
		u.markOpened()
		return len(p), nil
	}
	return u.Conn.Write(p)
}

func (u *upgradedConn) Close() error {
	u.markOpened()
	return u.Conn.Close()
}
