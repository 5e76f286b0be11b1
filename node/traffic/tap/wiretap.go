//go:build linux

package tap

import (
	"bytes"
	"context"
	"errors"
	"io"
	"maps"
	"net"
	"net/http"
	"net/url"
	"strconv"

	"trivet/internal/http/http1"
	"trivet/internal/runtime/panics"
	"trivet/node/traffic/sniff"
	"trivet/tunnel"
)

// A sendFunc sends a copy on conn, and waits for the response, which it discards.
type sendFunc func(ctx context.Context, conn net.Conn, data *queue) error

// startWiretap returns the queue for a copy, which has a connection of its own. A copy is complete,
// or ends in a reset.
func (r *Reader) startWiretap(t *Tap, c sniff.Conn, send sendFunc) *queue {
	ctx, cancel := context.WithCancel(r.ctx)
	q := newQueue(t, cancel)
	r.startCopy(t, func() error {
		conn, err := t.Owner.Dial(r.ctx, c)
		if err != nil {
			return err
		}
		defer conn.Close()
		defer context.AfterFunc(ctx, func() {
			tunnel.Reset(conn)
			_ = q.Close()
		})()
		return send(ctx, conn, q)
	}, q.release)
	return q
}

// copyRequest starts the copy of a request whose head is complete.
func (r *Reader) copyRequest(t *Tap, x *exchange) *queue {
	t.Owner.CountRequest()
	head := x.parts[requestHead]
	if x.http2 {
		return r.startWiretap(t, x.conn.Conn, sendHTTP2(bytes.Clone(head)))
	}
	q := r.startWiretap(t, x.conn.Conn, sendHTTP1(bytes.HasPrefix(head, []byte(http.MethodHead+" "))))
	r.push([]*queue{q}, bytes.Replace(head, newline, []byte("\r\n"), 1))
	return q
}

// sendWhile copies data to conn while it runs receive.
func sendWhile(conn net.Conn, data io.Reader, halfClose bool, receive func() error) error {
	received := make(chan error, 1)
	go func() { received <- panics.Try(receive) }()
	_, err := io.Copy(conn, data)
	if err != nil {
		tunnel.Reset(conn)
	} else if halfClose {
		_ = tunnel.CloseWrite(conn) // all data is sent
	}
	return errors.Join(err, <-received)
}

func sendConn(_ context.Context, conn net.Conn, data *queue) error {
	return sendWhile(conn, data, true, func() error {
		_, err := io.Copy(io.Discard, conn)
		return err
	})
}

// sendHTTP1 does not half-close, because many servers would cancel the request.
func sendHTTP1(isHEAD bool) sendFunc {
	return func(_ context.Context, conn net.Conn, data *queue) error {
		return sendWhile(conn, data, false, func() error { return discardResponse(conn, isHEAD) })
	}
}

// discardResponse reads up to the end of the final response.
func discardResponse(conn io.Reader, toHEAD bool) error {
	s, buf := http1.Scanner{Responses: true}, make([]byte, 4<<10)
	for {
		n, err := conn.Read(buf)
		for p := buf[:n]; len(p) > 0; {
			var token http1.Token
			switch token, p = s.Scan(p); {
			case token == http1.Invalid:
				return nil // the copy has arrived, and what the program says is its own business
			case token == http1.Start && toHEAD:
				s.OmitBody()
			case token == http1.End && (s.Status >= http.StatusOK || s.Status == http.StatusSwitchingProtocols):
				return nil
			}
		}
		if errors.Is(err, io.EOF) && s.EndsAtClose() {
			return nil
		} else if err != nil {
			return err
		}
	}
}

// sendHTTP2 encodes the request anew, because its fields refer to earlier ones on its own connection.
func sendHTTP2(head []byte) sendFunc {
	return func(ctx context.Context, conn net.Conn, data *queue) error {
		var parsed http1.Request
		parsed.ParseHTTP2(head)
		header := toHeader(parsed.Fields)
		req := &http.Request{
			Method: string(parsed.Method), URL: &url.URL{Scheme: "http", Host: "wiretap", Opaque: string(parsed.Target)},
			Host: header.Get("Host"), Header: header, Trailer: http.Header{},
		}
		if header.Get("User-Agent") == "" {
			header.Set("User-Agent", "") // which keeps the default out
		}
		if data.awaitData() {
			req.Body = bodyWithTrailer{data, req.Trailer}
			req.ContentLength, _ = strconv.ParseInt(header.Get("Content-Length"), 10, 64) // 0 is an unknown length
		}
		transport := &http.Transport{
			Protocols: new(http.Protocols), DisableCompression: true,
			DialContext: func(context.Context, string, string) (net.Conn, error) { return conn, nil },
		}
		transport.Protocols.SetUnencryptedHTTP2(true)
		resp, err := transport.RoundTrip(req.WithContext(ctx))
		if err != nil {
			return err
		}
		defer resp.Body.Close()
		_, err = io.Copy(io.Discard, resp.Body)
		return err
	}
}

func toHeader(fields []http1.Field) http.Header {
	header := http.Header{}
	for _, f := range fields {
		header.Add(string(f.Name), string(f.Value))
	}
	return header
}

// A bodyWithTrailer fills the trailer of a request at the end of its body.
type bodyWithTrailer struct {
	*queue
	trailer http.Header
}

func (b bodyWithTrailer) Read(p []byte) (int, error) {
	n, err := b.queue.Read(p)
	if errors.Is(err, io.EOF) {
		var parsed http1.Request
		parsed.ParseHTTP2(b.getTrailer())
		maps.Copy(b.trailer, toHeader(parsed.Fields))
	}
	return n, err
}
