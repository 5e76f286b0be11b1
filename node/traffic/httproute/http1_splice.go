package httproute

import (
	"bytes"
	"io"
	"net"
	"time"

	"trivet/internal/http/http1"
	"trivet/internal/runtime/panics"
	"trivet/tunnel"
)

// spliceLocked stops parsing, and passes all that has not been forwarded between the caller and the current backend.
// isUnparsed says that it may hold requests.
func (c *http1Conn) spliceLocked(isUnparsed bool) {
	if c.ending != endNotYet {
		return
	}
	if isUnparsed {
		c.router.Observe(PassedUnparsed)
	}
	b := c.current
	c.endLocked(endSplice)
	_ = b.conn.SetReadDeadline(time.Now())
	// Each direction goes on by itself, because the other may be in a write that waits for it.
	caller := &remainder{conn: c.caller, src: &c.input, in: c.in, parsed: c.requestsEnded}
	server := &remainder{conn: b.conn, src: b, in: b.in, parsed: b.responsesEnded}
	c.workers.Go(func() {
		defer panics.Recover(c.fail)
		tunnel.Splice(c.ctx, tunnel.WithReader(c.caller, caller), tunnel.WithReader(b.conn, server))
	})
}

// A remainder reads the input of a connection from where its parser has stopped.
type remainder struct {
	conn net.Conn
	src  io.Reader // of conn
	// in is the parser's until parsed is closed, and nil once its bytes are part of src.
	in     *http1.Reader
	parsed <-chan struct{}
}

func (r *remainder) Read(p []byte) (int, error) {
	if r.in != nil {
		<-r.parsed
		_ = r.conn.SetReadDeadline(time.Time{})
		r.src, r.in = io.MultiReader(bytes.NewReader(r.in.Buffered()), r.src), nil
	}
	return r.src.Read(p)
}
