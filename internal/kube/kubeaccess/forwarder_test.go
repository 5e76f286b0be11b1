package kubeaccess

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gorilla/websocket"
	"github.com/moby/spdystream"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/portforward"

	"trivet/internal/kube/kubeapi"
	"trivet/test/kit/errtest"
	"trivet/test/kit/wait"
)

// The ports of the fake pod.
var (
	echo    = forwardTarget{"trivet", "server-0", "1"}
	flood   = forwardTarget{"trivet", "server-0", "2"} // writes without end and never reads
	refused = forwardTarget{"trivet", "server-0", "3"}
	crash   = forwardTarget{"trivet", "server-0", "4"}
)

// servePod serves a port-forward with the SPDY library that container runtimes use.
func servePod(w http.ResponseWriter, r *http.Request) {
	ws, err := (&websocket.Upgrader{Subprotocols: websocket.Subprotocols(r)}).Upgrade(w, r, nil)
	if err != nil {
		return
	}
	defer ws.Close()
	conn, _ := spdystream.NewConnection(portforward.NewTunnelingConnection("pod", ws), true)
	conn.Serve(func(s *spdystream.Stream) {
		_ = s.SendReply(http.Header{}, false)
		go func() {
			switch s.Headers().Get("streamType") + s.Headers().Get("port") {
			case "data" + echo.Port:
				_, _ = io.Copy(s, s)
			case "data" + flood.Port:
				_, _ = io.Copy(s, rand.Reader)
				_ = s.Reset()
			case "error" + refused.Port:
				_, _ = io.WriteString(s, "failed to execute portforward in network namespace: connect: connection refused")
			case "data" + crash.Port:
				_ = ws.Close()
			}
		}()
	})
}

// startForwarder returns a forwarder for a cluster that refuses the pod proxy.
func startForwarder(t *testing.T, portForward http.HandlerFunc) *forwarder {
	return newForwarderWithProxy(t, portForward, http.NotFound)
}

func newForwarderWithProxy(t *testing.T, portForward, proxy http.HandlerFunc) *forwarder {
	mux := http.NewServeMux()
	mux.Handle("/api/v1/namespaces/trivet/pods/server-0/portforward", portForward)
	mux.Handle("GET /api/v1/namespaces/trivet/pods/server-0:1/proxy/", proxy)
	server := httptest.NewServer(mux)
	t.Cleanup(server.Close)
	client, err := kubeapi.NewClient(&rest.Config{Host: server.URL})
	if err != nil {
		t.Fatal(err)
	}
	f := newForwarder(func() *kubeapi.Client { return client })
	t.Cleanup(f.Close)
	return f
}

func dial(t *testing.T, f *forwarder, target forwardTarget) net.Conn {
	t.Helper()
	conn, err := f.Dial(t.Context(), target)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return conn
}

func checkEcho(t *testing.T, conn net.Conn) {
	t.Helper()
	want, got := make([]byte, 1<<20), make([]byte, 1<<20)
	_, _ = rand.Read(want)
	_ = conn.SetDeadline(time.Now().Add(time.Minute))
	go func() { _, _ = conn.Write(want) }()
	if _, err := io.ReadFull(conn, got); err != nil || !bytes.Equal(got, want) {
		t.Fatalf("echo differs; error = %v", err)
	}
}

func hang(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() }

func acceptUpgrade(w http.ResponseWriter) net.Conn {
	conn, _, _ := http.NewResponseController(w).Hijack()
	_, _ = io.WriteString(conn, "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: trivet\r\n\r\n")
	return conn
}

func TestSlowProxyIsNotRacedOnceItHasWorked(t *testing.T) {
	var forwards atomic.Int64
	f := newForwarderWithProxy(t, func(w http.ResponseWriter, r *http.Request) {
		forwards.Add(1)
		hang(w, r)
	}, func(w http.ResponseWriter, _ *http.Request) {
		<-time.After(3 * proxyHeadStart) // a slow machine
		acceptUpgrade(w).Close()
	})
	dial(t, f, echo)
	if f.connectTime.Swap(new(time.Minute)) == nil {
		t.Error("the connection to the API server was not timed")
	}
	dial(t, f, echo)
	if n := forwards.Load(); n > 1 {
		t.Errorf("%d port-forwards, want only that of the first dial", n)
	}
}

func TestUselessProxyIsSkipped(t *testing.T) {
	read := func(conn net.Conn) { _, _ = io.ReadAll(conn) }
	write := func(conn net.Conn) { _, _ = io.Copy(conn, rand.Reader) }
	hangUp := func(net.Conn) {}
	for _, tc := range []struct {
		name            string
		timeout         time.Duration
		gateway, client func(net.Conn)
	}{
		{"closed during a read", time.Hour, hangUp, read},
		{"closed during a write", time.Hour, hangUp, write},
		{"silent", time.Millisecond, read, read},
	} {
		t.Run(tc.name, func(t *testing.T) {
			var forwarding atomic.Bool
			f := newForwarderWithProxy(t, func(w http.ResponseWriter, r *http.Request) {
				if forwarding.Load() {
					servePod(w, r)
				} else {
					hang(w, r)
				}
			}, func(w http.ResponseWriter, _ *http.Request) {
				conn := acceptUpgrade(w)
				defer conn.Close()
				tc.gateway(conn)
			})
			f.proxyAnswerTimeout = tc.timeout
			tc.client(dial(t, f, echo))
			forwarding.Store(true)
			checkEcho(t, dial(t, f, echo))
		})
	}
}

func TestWorkingProxyIsKept(t *testing.T) {
	f := newForwarderWithProxy(t, hang, func(w http.ResponseWriter, _ *http.Request) {
		conn := acceptUpgrade(w)
		defer conn.Close()
		_, _ = io.CopyN(conn, conn, 1)
	})
	dial(t, f, echo).Close() // as the loser of a race between servers is
	answered := dial(t, f, echo)
	_, _ = io.WriteString(answered, "x")
	if got, err := io.ReadAll(answered); string(got) != "x" || err != nil {
		t.Fatalf("read %q, %v, want \"x\"", got, err)
	}
	if f.proxyFailedAt.Load() != nil {
		t.Error("further dials skip the proxy")
	}
}

func TestEitherPathSuffices(t *testing.T) {
	proxyEcho := func(w http.ResponseWriter, _ *http.Request) {
		conn := acceptUpgrade(w)
		defer conn.Close()
		_, _ = io.Copy(conn, conn)
	}
	t.Run("proxy", func(t *testing.T) { checkEcho(t, dial(t, newForwarderWithProxy(t, hang, proxyEcho), echo)) })
	t.Run("port-forward", func(t *testing.T) { checkEcho(t, dial(t, newForwarderWithProxy(t, servePod, hang), echo)) })
	t.Run("late proxy", func(t *testing.T) {
		racing := make(chan struct{})
		f := newForwarderWithProxy(t, func(w http.ResponseWriter, r *http.Request) {
			close(racing)
			hang(w, r)
		}, func(w http.ResponseWriter, r *http.Request) {
			<-racing
			proxyEcho(w, r)
		})
		checkEcho(t, dial(t, f, echo))
	})
}

func TestConnectionsAreIndependent(t *testing.T) {
	f := startForwarder(t, servePod)
	healthy, stalled := dial(t, f, echo), dial(t, f, flood)
	_ = stalled.SetWriteDeadline(time.Now().Add(200 * time.Millisecond))
	if _, err := io.Copy(stalled, rand.Reader); !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("stalled write = %v, want a timeout", err)
	}
	for target, want := range map[forwardTarget]string{refused: "server-0: connection refused", crash: "server-0: connection lost"} {
		conn, err := f.Dial(t.Context(), target)
		if err == nil {
			_, err = io.ReadAll(conn)
			conn.Close()
		}
		if !errtest.Is(err, "UNAVAILABLE: port-forward to pod") || !strings.Contains(err.Error(), want) {
			t.Errorf("port %s: error = %v, want %q", target.Port, err, want)
		}
	}
	checkEcho(t, healthy)
	stalled.Close()
	if _, err := stalled.Read(make([]byte, 1)); !errors.Is(err, net.ErrClosed) {
		t.Errorf("Read after Close = %v, want net.ErrClosed", err)
	}
}

func TestConnectionSurvivesDeadline(t *testing.T) {
	conn := dial(t, startForwarder(t, servePod), echo)
	_ = conn.SetReadDeadline(time.Now().Add(time.Millisecond))
	if _, err := conn.Read(make([]byte, 1)); !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("Read = %v, want a timeout", err)
	}
	checkEcho(t, conn)
}

func TestPrepare(t *testing.T) {
	var opened, closed atomic.Int32
	f := startForwarder(t, func(w http.ResponseWriter, r *http.Request) {
		opened.Add(1)
		defer closed.Add(1)
		servePod(w, r)
	})
	for range 2 * maxSpares {
		f.Prepare(echo)
	}
	wait.Until(t, "the spares are open", func() bool { return opened.Load() >= maxSpares })
	conn := dial(t, f, echo)
	f.Close()
	wait.Until(t, "the unused spares are closed", func() bool { return closed.Load() >= maxSpares-1 })
	checkEcho(t, conn)
	if opened.Load() != maxSpares {
		t.Errorf("opened %d port-forwards, want %d", opened.Load(), maxSpares)
	}
}

func TestRefusals(t *testing.T) {
	for code, want := range map[int]string{
		http.StatusUnauthorized: "rejected the credentials",
		http.StatusForbidden:    "resources: [pods/portforward], verbs: [get, create], resourceNames: [server-0]} in namespace trivet",
		http.StatusBadGateway:   "pod server-0: 502 Bad Gateway: no route",
	} {
		f := startForwarder(t, func(w http.ResponseWriter, _ *http.Request) { http.Error(w, "no route", code) })
		if _, err := f.Dial(t.Context(), echo); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("status %d: error = %v, want %q", code, err, want)
		}
	}
}

func TestCancelInterruptsUpgrade(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	f := startForwarder(t, func(_ http.ResponseWriter, r *http.Request) {
		cancel()
		<-r.Context().Done()
	})
	if _, err := f.open(ctx, echo); !errors.Is(err, context.Canceled) {
		t.Errorf("error = %v, want context.Canceled", err)
	}
}

func TestCustomDialerIsUsed(t *testing.T) {
	want := errors.New("custom dialer")
	client, err := kubeapi.NewClient(&rest.Config{
		Host: "http://127.0.0.1:1", Dial: func(context.Context, string, string) (net.Conn, error) { return nil, want },
	})
	if err != nil {
		t.Fatal(err)
	}
	f := newForwarder(func() *kubeapi.Client { return client })
	defer f.Close()
	if _, err := f.Dial(t.Context(), echo); !errors.Is(err, want) {
		t.Errorf("Dial() = %v, want %v", err, want)
	}
}
