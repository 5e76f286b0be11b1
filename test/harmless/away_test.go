//go:build e2e

package harmless

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"

	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

// answerAs serves gRPC's health service, and any other request with its body. X-Conn has the server's name.
func answerAs(name string) http.HandlerFunc {
	server := grpc.NewServer()
	healthpb.RegisterHealthServer(server, health.NewServer())
	return func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("X-Conn", name)
		if strings.HasPrefix(r.URL.Path, "/grpc.") {
			server.ServeHTTP(w, r)
			return
		}
		body, _ := io.ReadAll(r.Body)
		_, _ = w.Write(body)
	}
}

// A keptCaller sends a POST that matches the filter, and returns who has answered.
type keptCaller func(context.Context) (string, error)

// TestKeptConnectionsLeaveAbsentOwner checks that a kept connection reaches the application once a new one does.
func TestKeptConnectionsLeaveAbsentOwner(t *testing.T) {
	c := harness.Start(t)
	lastPort := uint16(22000)
	for _, flag := range []string{"--all", "--header=x-dev: me"} {
		for name, signal := range map[string]syscall.Signal{"killed": syscall.SIGKILL, "asleep": syscall.SIGSTOP, "ended": syscall.SIGINT} {
			lastPort++
			port := lastPort
			serve(t, listenInPod(t, c, port), answerAs("app"))
			o := harness.InterceptOptions{
				Name: fmt.Sprint(name, port), Port: fmt.Sprint(port), LocalPort: serveLocally(t, answerAs(developer)), Own: true, Args: []string{flag},
			}
			dial := func(ctx context.Context) (net.Conn, error) { return dialPod(ctx, c, port) }
			i := startIntercept(t, c, o)
			t.Run(name+flag, func(t *testing.T) {
				t.Parallel()
				checkKeptConnections(t, i, signal, dial)
			})
		}
	}
}

func checkKeptConnections(t *testing.T, i *harness.Intercept, signal syscall.Signal, dial func(context.Context) (net.Conn, error)) {
	var http1Dials atomic.Int64
	callers := map[string]keptCaller{
		"HTTP/1": newHTTPCaller(t, false, func(ctx context.Context) (net.Conn, error) {
			http1Dials.Add(1)
			return dial(ctx)
		}),
		"HTTP/2": newHTTPCaller(t, true, dial),
		"gRPC":   newGRPCCaller(t, dial),
	}
	// A node waits 30 s for a tunnel to resume.
	const promptly = 25 * time.Second
	check := func(want string) {
		t.Helper()
		for name, call := range callers {
			if got, err := call(harness.Deadline(t, promptly)); got != want {
				t.Errorf("%s: answered by %q, %v; want %s", name, got, err, want)
			}
		}
	}
	awaitNew := func(want string) {
		wait.For(t, waitTimeout, "a new connection reaches "+want, func() error {
			if got, err := newHTTPCaller(t, false, dial)(t.Context()); got != want {
				return fmt.Errorf("answered by %q: %w", got, err)
			}
			return nil
		})
	}
	check(developer)
	unfinished := startUnfinished(t, dial)

	if err := i.Signal(signal); err != nil {
		t.Fatal(err)
	}
	defer func() { _ = i.Signal(syscall.SIGCONT) }()
	_ = unfinished.SetDeadline(time.Now().Add(promptly))
	if signal == syscall.SIGINT {
		<-i.Done() // until then, the developer still answers on the connections that they have
	}
	awaitNew("app")
	check("app")
	if _, err := unfinished.Read(make([]byte, 1)); err != nil && !errors.Is(err, syscall.ECONNRESET) && !errors.Is(err, io.EOF) {
		t.Errorf("a request that the developer had not answered: %v, want its end", err)
	}
	if signal == syscall.SIGSTOP {
		_ = i.Signal(syscall.SIGCONT)
		awaitNew(developer)
		delete(callers, "HTTP/2") // their new connections may be the application's until they are taken over
		delete(callers, "gRPC")
		check(developer)
	}
	if n := http1Dials.Load(); n != 1 {
		t.Errorf("the HTTP/1 caller needed %d connections, want 1", n)
	}
}

// startUnfinished returns a connection on which the developer waits for the body of a request.
func startUnfinished(t *testing.T, dial func(context.Context) (net.Conn, error)) net.Conn {
	conn, err := dial(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	_ = conn.SetDeadline(time.Now().Add(waitTimeout))
	_, _ = io.WriteString(conn, postHead+"X-Dev: me\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\n")
	if _, err := io.ReadFull(conn, make([]byte, len("HTTP/1.1 100 Continue\r\n\r\n"))); err != nil {
		t.Fatal(err)
	}
	return conn
}

func newHTTPCaller(t *testing.T, isHTTP2 bool, dial func(context.Context) (net.Conn, error)) keptCaller {
	transport := &http.Transport{
		Protocols: new(http.Protocols), DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) { return dial(ctx) },
	}
	transport.Protocols.SetHTTP1(!isHTTP2)
	transport.Protocols.SetUnencryptedHTTP2(isHTTP2)
	t.Cleanup(transport.CloseIdleConnections)
	return func(ctx context.Context) (string, error) {
		req, _ := http.NewRequestWithContext(ctx, http.MethodPost, "http://app/", strings.NewReader("body"))
		req.Header.Set("X-Dev", "me")
		resp, err := transport.RoundTrip(req)
		if err != nil {
			return "", err
		}
		defer resp.Body.Close()
		if body, err := io.ReadAll(resp.Body); string(body) != "body" {
			return "", fmt.Errorf("got %q: %w", body, err)
		}
		return resp.Header.Get("X-Conn"), nil
	}
}

func newGRPCCaller(t *testing.T, dial func(context.Context) (net.Conn, error)) keptCaller {
	conn, err := grpc.NewClient("passthrough:app", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return dial(ctx) }))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return func(ctx context.Context) (string, error) {
		var header metadata.MD
		ctx = metadata.AppendToOutgoingContext(ctx, "x-dev", "me")
		_, err := healthpb.NewHealthClient(conn).Check(ctx, new(healthpb.HealthCheckRequest), grpc.Header(&header))
		return strings.Join(header.Get("x-conn"), ""), err
	}
}
