//go:build e2e

package kubernetes

import (
	"bufio"
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/stats"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// errMisrouted means that a request succeeded, but at the wrong process.
var errMisrouted = errors.New("misrouted")

// checkResponse checks that the recipient sent a response, and for the request id.
func (to recipient) checkResponse(id string, header func(name string) []string) error {
	if got, want := slices.Concat(header("served-by"), header("request-id")), []string{to.name, id}; !slices.Equal(got, want) {
		return fmt.Errorf("%w: server and request = %q, want %q", errMisrouted, got, want)
	}
	return nil
}

// An http1Caller calls the sample on one connection. It never reconnects or retries.
type http1Caller struct {
	conn net.Conn
	in   *bufio.Reader
	// peer is the caller's address according to the last response.
	peer string
}

// A dialFunc connects from a host or a pod.
type dialFunc = func(ctx context.Context, network, address string) (net.Conn, error)

func dialHTTP1(t *testing.T, dial dialFunc, address string) *http1Caller {
	t.Helper()
	conn, err := dial(t.Context(), "tcp", address)
	must(t, err)
	t.Cleanup(func() { conn.Close() })
	return &http1Caller{conn: conn, in: bufio.NewReader(conn)}
}

// call sends a request with a body of size bytes.
func (c *http1Caller) call(to recipient, size int) error {
	id := rand.Text()
	_ = c.conn.SetDeadline(time.Now().Add(timeout))
	_, writeErr := fmt.Fprintf(c.conn, "POST / HTTP/1.1\r\nHost: shop\r\nRequest-Id: %s\r\n%s: %s\r\nContent-Length: %d\r\n\r\n%s",
		id, to.header, to.value, size, make([]byte, size))
	resp, err := http.ReadResponse(c.in, nil)
	if err := errors.Join(writeErr, err); err != nil {
		return fmt.Errorf("request for %s: %w", to.name, err)
	}
	defer resp.Body.Close()
	if body, err := io.ReadAll(resp.Body); err != nil || resp.StatusCode != http.StatusOK || string(body) != resp.Header.Get("Served-By") {
		return errors.Join(fmt.Errorf("request for %s: %s, %q", to.name, resp.Status, body), err)
	}
	c.peer = resp.Header.Get("Peer")
	return to.checkResponse(id, resp.Header.Values)
}

// A grpcCaller calls the sample on one connection, and fails the test if gRPC
// reconnects or retries. It is safe for concurrent use.
type grpcCaller struct {
	conn           *grpc.ClientConn
	dials, retries atomic.Int32
}

func dialGRPC(t *testing.T, dial dialFunc, address string) *grpcCaller {
	t.Helper()
	c := new(grpcCaller)
	conn, err := grpc.NewClient("passthrough:///"+address, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDisableRetry(), grpc.WithStatsHandler(retryCounter{&c.retries}),
		grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			c.dials.Add(1)
			return dial(ctx, "tcp", address)
		}))
	must(t, err)
	c.conn = conn
	t.Cleanup(func() {
		if dials, retries := c.dials.Load(), c.retries.Load(); dials != 1 || retries != 0 {
			t.Errorf("gRPC made %d connections and %d retries, want 1 and 0", dials, retries)
		}
		conn.Close()
	})
	return c
}

// call sends size bytes and checks their echo.
func (c *grpcCaller) call(to recipient, size int) error {
	finish, err := c.start(to, size)
	if err != nil {
		return err
	}
	return finish()
}

// start is like call, but returns once the request is queued on the connection.
func (c *grpcCaller) start(to recipient, size int) (finish func() error, err error) {
	id, payload := rand.Text(), make([]byte, size)
	_, _ = rand.Read(payload)
	ctx, cancel := context.WithTimeout(metadata.AppendToOutgoingContext(context.Background(), "request-id", id, to.header, to.value), timeout)
	stream, err := c.conn.NewStream(ctx, new(grpc.StreamDesc), "/sample.Sample/Echo")
	if err == nil {
		err = stream.SendMsg(wrapperspb.Bytes(payload))
	}
	if err != nil {
		cancel()
		return nil, fmt.Errorf("call for %s: %w", to.name, err)
	}
	return func() error {
		defer cancel()
		echo := new(wrapperspb.BytesValue)
		if err := stream.RecvMsg(echo); err != nil || !bytes.Equal(echo.GetValue(), payload) {
			return errors.Join(fmt.Errorf("call for %s: no echo", to.name), err)
		}
		header, err := stream.Header()
		return errors.Join(err, to.checkResponse(id, header.Get))
	}, nil
}

// A retryCounter counts transparent retries, which no option disables.
type retryCounter struct{ *atomic.Int32 }

func (c retryCounter) HandleRPC(_ context.Context, s stats.RPCStats) {
	if begin, ok := s.(*stats.Begin); ok && begin.IsTransparentRetryAttempt {
		c.Add(1)
	}
}

func (retryCounter) HandleConn(context.Context, stats.ConnStats) {}

func (retryCounter) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context { return ctx }

func (retryCounter) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }
