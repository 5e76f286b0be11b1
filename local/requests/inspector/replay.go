package inspector

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httputil"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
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
	// maxDirectWrite is the size in bytes of a request that fits into the buffers of any connection.
	maxDirectWrite = 16 << 10
	// readBufferBytes is the size of a read from a connection.
	readBufferBytes = 32 << 10
)

// startReplay sends the request of e on a new connection to its local process. It returns
// the number of the new exchange without waiting for the response.
func (s *server) startReplay(ctx context.Context, e *capture.Exchange) (uint64, error) {
	started, ended := make(chan uint64, 1), make(chan error, 1)
	s.mu.Lock()
	replayCtx := s.replayCtx
	admitted := replayCtx.Err() == nil && s.replays.TryGo(func() error {
		r, err := dialReplay(replayCtx, e, replayTimeout)
		if err == nil {
			r.started = started
			err = r.send(replayCtx, s.saver.store.NewRecorder(e.Origin), e)
			r.end(err)
		}
		ended <- err
		close(started)
		return nil
	})
	s.mu.Unlock()
	if !admitted {
		return 0, errs.Errorf(codes.ResourceExhausted, "%d replays are in progress", maxReplays).
			WithHint("let the local process answer them, or clear the requests")
	}
	select {
	case id, ok := <-started:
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

// A replay is a connection whose exchanges are captured like intercepted ones. It has one at a time.
type replay struct {
	net.Conn
	watch *httpwatch.Conn
	// started, if not nil, receives the ID of the first exchange.
	started chan uint64
	// patience is the time that a response may take once it has begun. It then stays pending.
	patience time.Duration
	timeout  *time.Timer
	// cause is set once abort has closed the connection.
	cause atomic.Pointer[error]
	// request and buffer hold the bytes of HTTP/1 that are written and read.
	request, buffer []byte
	// isShared is set once a [Sender] has sent a second request.
	isShared bool
	attempt
}

// An attempt is the latest exchange of a [replay].
type attempt struct {
	*capture.Recorder
	id                    uint64
	status, receivedBytes int
	isHTTP2, ended        bool
	respondedAt           time.Time // zero without a response
	streamTimer           *time.Timer
}

// These errors are the reasons for which the connection of an exchange is closed from here.
var (
	errEnded  = errors.New("the exchange has ended")
	errStream = errors.New("the response is a stream")
)

// dialReplay connects to the destination of e. The caller must end the result.
func dialReplay(ctx context.Context, e *capture.Exchange, patience time.Duration) (*replay, error) {
	ctx, cancel := context.WithTimeout(ctx, replayTimeout)
	defer cancel()
	conn, err := e.Dial(ctx)
	if err != nil {
		return nil, err
	}
	r := &replay{Conn: conn, patience: patience}
	r.timeout = time.AfterFunc(replayTimeout, func() { r.abort(context.DeadlineExceeded) })
	r.watch = httpwatch.New(r)
	r.watch.SetRecorder(r)
	return r, nil
}

// send records the exchange of e. If it returns nil, the connection is still open.
func (r *replay) send(ctx context.Context, recorder *capture.Recorder, e *capture.Exchange) (err error) {
	r.attempt = attempt{Recorder: recorder, isHTTP2: e.Proto == capture.HTTP2}
	r.timeout.Reset(replayTimeout)
	defer context.AfterFunc(ctx, func() { r.abort(context.Cause(ctx)) })()
	if r.isHTTP2 {
		err = cmp.Or(r.sendHTTP2(ctx, e), io.EOF)
	} else {
		err = r.sendHTTP1(e)
	}
	if cause := r.cause.Load(); cause != nil {
		return *cause
	}
	return err
}

// abort closes the connection for a cause, which send then returns. It may be called from any goroutine.
func (r *replay) abort(cause error) {
	if r.cause.CompareAndSwap(nil, &cause) {
		_ = r.Close()
	}
}

// end closes the connection. err is the result of the latest send.
func (r *replay) end(err error) {
	r.timeout.Stop()
	_ = r.Close()
	if !errors.Is(err, errStream) {
		r.watch.Close(err == nil || errors.Is(err, io.EOF))
	}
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
	r.id = id
	select {
	case r.started <- id:
	default:
	}
	return id
}

// BeginResponse implements [httpwatch.Recorder].
func (r *replay) BeginResponse(id uint64, line []byte) {
	r.Recorder.BeginResponse(id, line)
	r.respondedAt = time.Now()
	if r.isHTTP2 {
		r.limitStream()
	}
}

// limitStream ends the exchange once its response has taken too long. Most have ended with their first read, and need no timer.
func (r *replay) limitStream() {
	if r.streamTimer == nil && !r.respondedAt.IsZero() && !r.ended {
		r.streamTimer = time.AfterFunc(r.patience, func() { r.abort(errStream) })
	}
}

// Classify implements [httpwatch.Handler].
func (*replay) Classify(bool) {}

// Record implements [httpwatch.Handler].
func (r *replay) Record(e *httpwatch.Exchange) {
	r.status, r.ended = e.Status, true
	if r.streamTimer != nil {
		r.streamTimer.Stop()
	}
	if r.isHTTP2 {
		r.timeout.Reset(0) // which closes the connection; that may block, and a handler must not
	}
}

// sendHTTP1 avoids net/http, which would reorder, rename and add fields.
func (r *replay) sendHTTP1(e *capture.Exchange) (err error) {
	request := appendHTTP1(r.request[:0], e)
	r.request = request
	r.watch.Input(request)
	// The process may respond without reading it all, so a failure to write does not end the exchange.
	if len(request) <= maxDirectWrite {
		_, _ = r.Conn.Write(request)
	} else {
		var writing sync.WaitGroup
		defer writing.Wait()
		defer func() {
			_ = r.Close()
			err = cmp.Or(err, errEnded) // the rest of the request may be unsent, so no other can follow
		}()
		writing.Go(func() { _, _ = r.Conn.Write(request) })
	}
	if r.buffer == nil {
		r.buffer = make([]byte, readBufferBytes)
	}
	for err == nil && !r.ended {
		var n int
		n, err = r.Read(r.buffer)
		r.receivedBytes += n
		r.limitStream()
	}
	return err
}

func appendHTTP1(dst []byte, e *capture.Exchange) []byte {
	out := bytes.NewBuffer(dst)
	writeFields := func(fields capture.Fields, without ...string) {
		for _, f := range fields {
			if f.Is(without...) {
				continue
			}
			for _, text := range []string{f.Name, ": ", f.Value, "\r\n"} {
				out.WriteString(text)
			}
		}
		out.WriteString("\r\n")
	}
	out.WriteString(e.Method + " " + e.Target + " " + e.Proto + "\r\n")
	header, body := e.Request.Header, e.Request.Body
	codings := strings.ToLower(header.Get("transfer-encoding"))
	if strings.TrimSpace(codings[strings.LastIndexByte(codings, ',')+1:]) == "chunked" {
		writeFields(header, "content-length")
		chunks := httputil.NewChunkedWriter(out)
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
	writeFields(header, "transfer-encoding")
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
