// Package h2test is a gRPC client at the level of HTTP/2 frames, for requests that no real
// client makes.
package h2test

import (
	"bytes"
	"encoding/binary"
	"io"
	"net"
	"sync"
	"testing"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

// A Peer ignores flow control and write errors, and never opens its own windows. Only one
// goroutine may write.
type Peer struct {
	// Framer is for writing.
	*http2.Framer
	lastID uint32
	pongs  chan struct{}
	closed chan struct{}
	ended  sync.Map // grpc-message by stream ID
}

// New greets the server on conn, which is closed when the test ends.
func New(t testing.TB, conn net.Conn, settings ...http2.Setting) *Peer {
	p := &Peer{Framer: http2.NewFramer(conn, nil), pongs: make(chan struct{}, 1), closed: make(chan struct{})}
	go p.read(conn)
	t.Cleanup(func() {
		_ = conn.Close()
		<-p.closed
	})
	_, _ = io.WriteString(conn, http2.ClientPreface)
	_ = p.WriteSettings(settings...)
	return p
}

func (p *Peer) read(conn net.Conn) {
	defer close(p.closed)
	in := http2.NewFramer(nil, conn)
	in.ReadMetaHeaders = hpack.NewDecoder(4096, nil)
	for {
		frame, err := in.ReadFrame()
		if err != nil {
			return
		}
		switch f := frame.(type) {
		case *http2.MetaHeadersFrame:
			p.recordMessage(f)
		case *http2.PingFrame:
			if f.IsAck() && len(p.pongs) == 0 {
				p.pongs <- struct{}{}
			}
		}
	}
}

// recordMessage stores the gRPC status message of a stream, if f has one.
func (p *Peer) recordMessage(f *http2.MetaHeadersFrame) {
	for _, field := range f.Fields {
		if field.Name == "grpc-message" {
			p.ended.Store(f.StreamID, field.Value)
		}
	}
}

// Call starts an RPC and returns its stream ID: 1, 3, 5 and so on.
func (p *Peer) Call(method string) uint32 { return p.CallAs(method, "application/grpc") }

// CallAs is like Call with another content type.
func (p *Peer) CallAs(method, contentType string) uint32 {
	var block bytes.Buffer
	encoder := hpack.NewEncoder(&block)
	fields := [][2]string{{":method", "POST"}, {":scheme", "http"}, {":authority", "x"}, {":path", method}, {"content-type", contentType}}
	for _, f := range fields {
		_ = encoder.WriteField(hpack.HeaderField{Name: f[0], Value: f[1], Sensitive: true})
	}
	p.lastID = (p.lastID + 1) | 1
	_ = p.WriteHeaders(http2.HeadersFrameParam{StreamID: p.lastID, BlockFragment: block.Bytes(), EndHeaders: true})
	return p.lastID
}

// Prefix returns the start of a message of size bytes.
func Prefix(size uint32) []byte { return binary.BigEndian.AppendUint32([]byte{0}, size) }

// Send writes one DATA frame.
func (p *Peer) Send(id uint32, data []byte) { _ = p.WriteData(id, false, data) }

// Sync waits until the server has read all frames or closed the connection.
func (p *Peer) Sync() {
	_ = p.WritePing(false, [8]byte{})
	select {
	case <-p.pongs:
	case <-p.closed:
	}
}

// HasEnded reports whether an RPC has received its status.
func (p *Peer) HasEnded(id uint32) bool {
	_, ok := p.ended.Load(id)
	return ok
}

// Status returns the message of an RPC's status, or "" if there is none.
func (p *Peer) Status(id uint32) string {
	message, _ := p.ended.Load(id)
	text, _ := message.(string)
	return text
}

// IsClosed reports whether the connection has ended.
func (p *Peer) IsClosed() bool {
	select {
	case <-p.closed:
		return true
	default:
		return false
	}
}
