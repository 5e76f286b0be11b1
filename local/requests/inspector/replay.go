package inspector

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httputil"
	"strconv"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/client/capture"
	"trivet/internal/errs"
	"trivet/internal/http/httpwatch"
)

const (
	// maxReplays is the number of replays in progress. Further ones are refused.
	maxReplays = 16
	// replayTimeout ends an endless response, and leaves time for a breakpoint.
	replayTimeout = 10 * time.Minute
)

// startReplay sends the request of e on a new connection to its local process. It returns
// the number of the new exchange without waiting for the response.
func (s *server) startReplay(ctx context.Context, e *capture.Exchange) (uint64, error) {
	r := &replay{Recorder: s.saver.store.NewRecorder(e.Origin), started: make(chan uint64, 1)}
	ended := make(chan error, 1)
	s.mu.Lock()
	replayCtx := s.replayCtx
	admitted := replayCtx.Err() == nil && s.replays.TryGo(func() error {
		ended <- r.run(replayCtx, e)
		close(r.started)
		return nil
	})
	s.mu.Unlock()
	if !admitted {
		return 0, errs.Errorf(codes.ResourceExhausted, "%d replays are in progress", maxReplays).
			WithHint("let the local process answer them, or clear the requests")
	}
	select {
	case id, ok := <-r.started:
		if !ok {
			return 0, fmt.Errorf("send request: %w", cmp.Or(<-ended, io.ErrUnexpectedEOF))
		}
		return id, nil
	case <-ctx.Done():
		return 0, ctx.Err()
	}
}

// setHeader adds fields to the request of e, in place of those with the same names.
func setHeader(e *capture.Exchange, fields capture.Fields) {
	for _, f := range fields {
		e.Request.Header = e.Request.Header.Without(f.Name)
	}
	e.Request.Header = append(e.Request.Header, fields...)
}

// A replay is a connection for one exchange, which is captured like an intercepted one.
type replay struct {
	net.Conn
	*capture.Recorder
	watch   *httpwatch.Conn
	started chan uint64 // receives the exchange's ID
	finish  context.CancelFunc
}

func (r *replay) run(ctx context.Context, e *capture.Exchange) (err error) {
	ctx, r.finish = context.WithTimeout(ctx, replayTimeout)
	defer r.finish()
	r.Conn, err = e.Dial(ctx)
	if err != nil {
		return err
	}
	context.AfterFunc(ctx, func() { _ = r.Close() })
	r.watch = httpwatch.New(r)
	r.watch.SetRecorder(r)
	if e.Proto == capture.HTTP2 {
		err = r.sendHTTP2(ctx, e)
	} else {
		err = r.sendHTTP1(e)
	}
	r.watch.Close(err == nil)
	return err
}

func (r *replay) Read(p []byte) (int, error) {
	n, err := r.Conn.Read(p)
	r.watch.Output(p[:n])
	return n, err
}

func (r *replay) Write(p []byte) (int, error) {
	r.watch.Input(p)
	return r.Conn.Write(p)
}

// BeginRequest implements [httpwatch.Recorder].
func (r *replay) BeginRequest(start time.Time, line []byte) uint64 {
	id := r.Recorder.BeginRequest(start, line)
	select {
	case r.started <- id:
	default:
	}
	return id
}

// Classify implements [httpwatch.Handler].
func (*replay) Classify(bool) {}

// Record implements [httpwatch.Handler].
func (r *replay) Record(*httpwatch.Exchange) { r.finish() }

// sendHTTP1 avoids net/http, which would reorder, rename and add fields.
func (r *replay) sendHTTP1(e *capture.Exchange) error {
	request := encodeHTTP1(e)
	r.watch.Input(request)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer r.finish()
	wg.Go(func() { _, _ = r.Conn.Write(request) }) // the process may respond without reading it all
	_, err := io.Copy(io.Discard, r)
	return err
}

func encodeHTTP1(e *capture.Exchange) []byte {
	var out bytes.Buffer
	writeFields := func(fields capture.Fields) {
		for _, f := range fields {
			fmt.Fprintf(&out, "%s: %s\r\n", f.Name, f.Value)
		}
		out.WriteString("\r\n")
	}
	fmt.Fprintf(&out, "%s %s %s\r\n", e.Method, e.Target, e.Proto)
	header, body := e.Request.Header, e.Request.Body
	codings := strings.Split(strings.ToLower(header.Get("transfer-encoding")), ",")
	if strings.TrimSpace(codings[len(codings)-1]) == "chunked" {
		writeFields(header.Without("content-length"))
		chunks := httputil.NewChunkedWriter(&out)
		_, _ = chunks.Write(body)
		_ = chunks.Close()
		writeFields(e.Request.Trailer)
		return out.Bytes()
	}
	length, declared := strconv.Itoa(len(body)), header.Get("content-length")
	expectsBody := e.Method == http.MethodPost || e.Method == http.MethodPut || e.Method == http.MethodPatch
	needsLength := len(body) > 0 || declared != "" || expectsBody
	if needsLength && declared != length {
		header = append(header.Without("content-length"), capture.Field{Name: "Content-Length", Value: length})
	}
	writeFields(header.Without("transfer-encoding"))
	return append(out.Bytes(), body...)
}

func (r *replay) sendHTTP2(ctx context.Context, e *capture.Exchange) error {
	req, err := http.NewRequestWithContext(ctx, e.Method, "http://localhost", bytes.NewReader(e.Request.Body))
	if err != nil {
		return err
	}
	req.Host, req.Header["User-Agent"], req.Trailer = e.Request.Header.Get("host"), nil, http.Header{}
	// Opaque is sent unchanged, apart from an authority at its start.
	req.URL.Opaque = e.Target
	if strings.HasPrefix(e.Target, "//") {
		req.URL.Opaque = "//" + cmp.Or(req.Host, req.URL.Host) + e.Target
	}
	for _, f := range e.Request.Header.Without("host", "content-length", "trailer") {
		req.Header.Add(f.Name, f.Value)
	}
	for _, f := range e.Request.Trailer {
		req.Trailer.Add(f.Name, f.Value)
	}
	transport := &http.Transport{
		Protocols: new(http.Protocols), DisableCompression: true,
		DialContext: func(context.Context, string, string) (net.Conn, error) { return r, nil },
	}
	transport.Protocols.SetUnencryptedHTTP2(true)
	conn, err := transport.NewClientConn(ctx, "http", "localhost:80")
	if err != nil {
		return err
	}
	defer conn.Close()
	resp, err := conn.RoundTrip(req)
	if err != nil { // its text may quote a credential
		return notReplayablef("the request is not valid in HTTP/2, or the local process does not accept HTTP/2")
	}
	defer resp.Body.Close()
	_, err = io.Copy(io.Discard, resp.Body)
	return err
}
