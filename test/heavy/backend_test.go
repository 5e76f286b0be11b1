//go:build e2e

package heavy

import (
	"bufio"
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"math"
	"net"
	"net/http"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/gorilla/websocket"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// backendHeader names the backend in each HTTP response.
const backendHeader = "Backend"

// endless is the size of a download that lasts until backend.finishing is set.
const endless = math.MaxInt64

// A backend is the application in a pod, or a developer's process. It serves HTTP/1 and HTTP/2:
//
//   - /download?id=I&size=N responds with N bytes of content I.
//   - /upload?id=I&size=N responds with an error unless the body is N bytes of content I.
//   - /websocket and every gRPC method answer each message with the backend's name.
type backend struct {
	name string
	mux  *http.ServeMux
	// sent counts the bytes of all downloads.
	sent      atomic.Int64
	finishing atomic.Bool
}

func newBackend(t *testing.T, name string) *backend {
	b := &backend{name: name, mux: http.NewServeMux()}
	rpc := grpc.NewServer(grpc.UnknownServiceHandler(b.answerGRPC))
	t.Cleanup(rpc.Stop)
	b.mux.HandleFunc("/{$}", func(http.ResponseWriter, *http.Request) {})
	b.mux.HandleFunc("/download", b.download)
	b.mux.HandleFunc("/upload", b.upload)
	b.mux.HandleFunc("/websocket", b.answerWebSocket)
	b.mux.Handle("/", rpc)
	return b
}

// startLocal starts a backend on the loopback interface and returns its port.
func startLocal(t *testing.T, name string) int {
	t.Helper()
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	newBackend(t, name).serve(t, ln)
	return ln.Addr().(*net.TCPAddr).Port
}

// serve serves ln until the test ends.
func (b *backend) serve(t *testing.T, ln net.Listener) {
	server := &http.Server{
		Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set(backendHeader, b.name)
			b.mux.ServeHTTP(w, r)
		}),
		Protocols: new(http.Protocols),
		HTTP2:     &http.HTTP2Config{MaxConcurrentStreams: 2 * manyStreams},
		ConnContext: func(ctx context.Context, conn net.Conn) context.Context {
			// By default, 1,000 stalled downloads would use up the kernel's memory for TCP.
			_ = conn.(*net.TCPConn).SetWriteBuffer(64 << 10) // fails only if conn is closed
			return ctx
		},
	}
	server.Protocols.SetHTTP1(true)
	server.Protocols.SetUnencryptedHTTP2(true)
	var wg sync.WaitGroup
	wg.Go(func() { _ = server.Serve(ln) }) // callers report a failure
	t.Cleanup(func() {
		server.Close()
		wg.Wait()
	})
}

func parseTransfer(r *http.Request) (_ *content, size int64) {
	id, _ := strconv.Atoi(r.URL.Query().Get("id")) // a wrong value fails the comparison
	size, _ = strconv.ParseInt(r.URL.Query().Get("size"), 10, 64)
	return newContent(id), size
}

func (b *backend) download(w http.ResponseWriter, r *http.Request) {
	data, size := parseTransfer(r)
	for size > 0 && !b.finishing.Load() {
		n, err := w.Write(data.next(int(min(size, 32<<10))))
		if err != nil {
			return
		}
		b.sent.Add(int64(n))
		size -= int64(n)
	}
}

func (b *backend) upload(w http.ResponseWriter, r *http.Request) {
	want, size := parseTransfer(r)
	if n, err := io.Copy(want, r.Body); n != size || err != nil {
		http.Error(w, fmt.Sprintf("got %d of %d bytes: %v", n, size, err), http.StatusBadRequest)
	}
}

func (b *backend) answerWebSocket(w http.ResponseWriter, r *http.Request) {
	conn, err := new(websocket.Upgrader).Upgrade(w, r, nil)
	if err != nil {
		return
	}
	defer conn.Close()
	for {
		if _, _, err := conn.ReadMessage(); err != nil {
			return
		}
		if err := conn.WriteMessage(websocket.TextMessage, []byte(b.name)); err != nil {
			return
		}
	}
}

func (b *backend) answerGRPC(_ any, stream grpc.ServerStream) error {
	for {
		if err := stream.RecvMsg(new(wrapperspb.StringValue)); err != nil {
			return err
		}
		if err := stream.SendMsg(wrapperspb.String(b.name)); err != nil {
			return err
		}
	}
}

// noise has a prime length, so that the loss of a whole buffer shifts it.
var noise = func() []byte {
	b := make([]byte, 1_000_003)
	rand.Read(b)
	return b
}()

// A content is an endless sequence of bytes that differs for each transfer. Read produces it, and
// Write compares with it.
type content struct{ offset int }

func newContent(id int) *content { return &content{id} }

// next returns at least one and at most n of the following bytes.
func (c *content) next(n int) []byte {
	b := noise[c.offset:min(c.offset+n, len(noise))]
	c.offset = (c.offset + len(b)) % len(noise)
	return b
}

func (c *content) Read(p []byte) (int, error) { return copy(p, c.next(len(p))), nil }

func (c *content) Write(p []byte) (n int, err error) {
	for n < len(p) {
		want := c.next(len(p) - n)
		if !bytes.HasPrefix(p[n:], want) {
			return n, errors.New("wrong bytes")
		}
		n += len(want)
	}
	return n, nil
}

// The versions of HTTP.
const http1, http2 = "HTTP1", "HTTP2"

// newCaller returns a caller that keeps one connection open.
func newCaller(version string) *http.Transport {
	caller := &http.Transport{Protocols: new(http.Protocols), MaxConnsPerHost: 1}
	caller.Protocols.SetHTTP1(version == http1)
	caller.Protocols.SetUnencryptedHTTP2(version == http2)
	return caller
}

// get sends a request to p's httpPort, and returns an error unless the backend want answers it.
func (p *pod) get(ctx context.Context, caller *http.Transport, header http.Header, want string) error {
	return p.send(ctx, caller, http.MethodGet, "/", header, nil, want)
}

func (p *pod) send(
	ctx context.Context, caller *http.Transport, method, path string, header http.Header, body io.Reader, want string,
) error {
	req, err := http.NewRequestWithContext(ctx, method, fmt.Sprint("http://", p.addr(httpPort), path), body)
	if err != nil {
		return err
	}
	req.Header = header
	resp, err := caller.RoundTrip(req)
	if err != nil {
		return err
	}
	return checkResponse(resp, want)
}

// checkResponse consumes resp, and returns an error unless it is a success from the backend want.
func checkResponse(resp *http.Response, want string) error {
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if err != nil {
		return err
	}
	if resp.StatusCode != http.StatusOK {
		return fmt.Errorf("%s: %s", resp.Status, body)
	}
	return checkBackend(resp.Header.Get(backendHeader), want)
}

func checkBackend(got, want string) error {
	if got != want {
		return fmt.Errorf("%s answered, want %s", got, want)
	}
	return nil
}

// A dialFunc connects to a backend. The connection is closed when ctx is done.
type dialFunc func(ctx context.Context) (io.ReadWriter, error)

// closeWith returns the result of a dial as a dialFunc does.
func closeWith(ctx context.Context, conn net.Conn, err error) (io.ReadWriter, error) {
	if err != nil {
		return nil, err
	}
	context.AfterFunc(ctx, func() { conn.Close() })
	return conn, nil
}

// dial is the dialFunc of p's httpPort.
func (p *pod) dial(ctx context.Context) (io.ReadWriter, error) {
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", p.addr(httpPort).String())
	return closeWith(ctx, conn, err)
}

// A download is a response whose head has arrived.
type download struct {
	*http.Response
	want *content
	// size is what was requested, and received what has been compared so far, in bytes.
	size, received int64
}

func startDownload(conn io.ReadWriter, id int, size int64) (*download, error) {
	if _, err := fmt.Fprintf(conn, "GET /download?id=%d&size=%d HTTP/1.1\r\nHost: web\r\n\r\n", id, size); err != nil {
		return nil, err
	}
	resp, err := http.ReadResponse(bufio.NewReader(conn), nil) //nolint:bodyclose // conn has an owner
	return &download{Response: resp, want: newContent(id), size: size}, err
}

func dialDownload(ctx context.Context, dial dialFunc, id int, size int64) (*download, error) {
	conn, err := dial(ctx)
	if err != nil {
		return nil, err
	}
	return startDownload(conn, id, size)
}

// read compares the next n bytes.
func (d *download) read(n int64) error {
	n, err := io.CopyN(d.want, d.Body, n)
	d.received += n
	return err
}

// finish compares the rest. The chunked encoding tells a complete body from a broken one.
func (d *download) finish() error {
	n, err := io.Copy(d.want, d.Body)
	d.received += n
	switch {
	case err != nil:
		return fmt.Errorf("after %d bytes: %w", d.received, err)
	case d.size != endless && d.received != d.size:
		return fmt.Errorf("got %d bytes, want %d", d.received, d.size)
	}
	return nil
}
