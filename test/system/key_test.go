//go:build e2e

package system

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"os"
	"strings"
	"testing"

	"trivet/client"
	"trivet/dev/launch"
	"trivet/internal/errs"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

// A keyUser has a session, and intercepts ports with their own key.
type keyUser struct {
	t       *testing.T
	key     string
	pool    *client.Pool
	session *client.Session
}

func newKeyUser(t *testing.T, c *harness.Cluster, name string) *keyUser {
	getenv := func(key string) string { return map[string]string{"TRIVET_CONFIG": c.Dev.ContextFile}[key] }
	cluster, err := client.LoadContext(client.LoadOptions{Context: name, Getenv: getenv})
	requireNoError(t, err)
	u := &keyUser{t: t}
	u.key, err = cluster.Key(t.Context())
	requireNoError(t, err)
	u.pool, err = client.Dial(t.Context(), cluster, client.Options{})
	requireNoError(t, err)
	t.Cleanup(u.pool.Close)
	u.session, err = client.OpenSession(t.Context(), u.pool, client.SessionOptions{Name: name, Namespace: harness.Namespace})
	requireNoError(t, err)
	t.Cleanup(func() { _ = u.session.Close(context.Background()) })
	return u
}

func (u *keyUser) intercept(port string, local int) error {
	ctx := harness.Deadline(u.t, waitTimeout)
	i, err := u.session.Intercept(ctx, client.InterceptSpec{
		Name: "on-" + port, Workload: harness.Workload, Port: port, LocalPort: local, Filter: client.HTTPFilter{Key: u.key},
	})
	if err != nil {
		return err
	}
	return i.WaitActive(ctx)
}

// listIntercepts returns all that the user can learn about the workload's intercepts.
func (u *keyUser) listIntercepts() string {
	list, err := operatorsvc.NewOperatorClient(u.pool).ListIntercepts(u.t.Context(),
		&operatorv1.ListInterceptsRequest{Namespace: harness.Namespace, Workload: harness.Workload})
	requireNoError(u.t, err)
	return list.String()
}

// nextWarning returns the next warning that a node sends.
func (u *keyUser) nextWarning() string {
	for ctx := harness.Deadline(u.t, waitTimeout); ; {
		e, err := u.session.Next(ctx)
		requireNoError(u.t, err)
		if e.Kind == client.EventWarning && e.Err == nil {
			return e.Message + "; " + e.Hint
		}
	}
}

// TestKeysShareAPort sends two users' keys in each form, over both versions of HTTP.
func TestKeysShareAPort(t *testing.T) {
	t.Parallel()
	c := harness.Start(t)
	ann, bob := newKeyUser(t, c, harness.ClientContext), newKeyUser(t, c, harness.OtherClientContext)
	protocols := new(http.Protocols)
	protocols.SetHTTP1(true)
	protocols.SetUnencryptedHTTP2(true)
	for _, u := range []*keyUser{ann, bob} {
		local := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, u.key) }))
		local.Config.Protocols = protocols
		local.Start()
		t.Cleanup(local.Close)
		requireNoError(t, u.intercept(harness.PortName, local.Listener.Addr().(*net.TCPAddr).Port))
	}
	for _, http2 := range []bool{false, true} {
		transport := &http.Transport{Protocols: new(http.Protocols), DialContext: func(ctx context.Context, _, addr string) (net.Conn, error) {
			return launch.Dial(ctx, c.DownstreamNS.NS, addr)
		}}
		transport.Protocols.SetHTTP1(!http2)
		transport.Protocols.SetUnencryptedHTTP2(http2)
		t.Cleanup(transport.CloseIdleConnections)
		for _, u := range []*keyUser{ann, bob} {
			// Go's HTTP/2 client sends each cookie in a field of its own.
			for name, value := range map[string]string{"Trivet": u.key, "Baggage": "a=b,trivet=" + u.key, "Cookie": "a=b; trivet=" + u.key + "; c=d"} {
				req, _ := http.NewRequestWithContext(harness.Deadline(t, waitTimeout), http.MethodGet, "http://"+c.V4.Addr().String(), nil)
				req.Header.Set(name, value)
				resp, err := transport.RoundTrip(req)
				requireNoError(t, err)
				if body, _ := io.ReadAll(resp.Body); string(body) != u.key {
					t.Errorf("%s request with %s: %s was answered with %q", resp.Proto, name, value, body)
				}
				resp.Body.Close()
			}
		}
	}
	newReusingCaller(t, c.V4).want("Cookie: trivet="+ann.key[:len(ann.key)-1], harness.App)
	if list := bob.listIntercepts(); !strings.Contains(list, bob.key) || strings.Contains(list, ann.key) {
		t.Errorf("bob must see his key, and not %s: %s", ann.key, list)
	}

	// Stray connections to an HTTP port are no reason to take it from all callers.
	for _, input := range []string{"\x00stray\r\n\r\n", "\x16\x03\x01\r\n\r\n"} {
		conn := openConn(t, c.V4)
		_, _ = io.WriteString(conn, input)
		_, _ = io.Copy(io.Discard, conn)
	}
	if warning := ann.nextWarning(); !strings.Contains(warning, "also receives TLS") || strings.Contains(warning, "--all") {
		t.Errorf("the first warning is %q", warning)
	}
}

// TestKeyOnOtherProtocols checks that the user learns that a port needs --all, and that its
// callers notice nothing.
func TestKeyOnOtherProtocols(t *testing.T) {
	t.Parallel()
	c := harness.Start(t)
	u := newKeyUser(t, c, harness.ClientContext)
	if err := u.intercept(harness.UDPPortName, 1); err == nil || !strings.Contains(errs.From(err).Hint, "--all") {
		t.Errorf("a key on a UDP port: %v", err)
	}
	for _, tt := range []struct {
		greeting, input, want string
		// older is set if the only connection predates the intercept.
		older bool
	}{
		{input: "*1\r\n$4\r\nPING\r\n", want: "is not plain HTTP"},
		{input: "\x16\x03\x01hello", want: "uses TLS"},
		{greeting: "220 ready\r\n", want: "is not plain HTTP"},
		{input: "Q\x00\x00\x00\x05\x00", want: "is not plain HTTP", older: true},
	} {
		addr := serveGreeting(t, c, tt.greeting)
		from := harness.NewDownstream(c.DownstreamNS, addr)
		exchange := func(conn net.Conn) {
			_, _ = io.WriteString(conn, tt.input)
			got := make([]byte, len(tt.greeting+tt.input))
			if _, err := io.ReadFull(conn, got); err != nil || string(got) != tt.greeting+tt.input {
				t.Fatalf("%+v: the caller got %q, %v", tt, got, err)
			}
		}
		next := func() {
			conn := openConn(t, from)
			defer conn.Close()
			exchange(conn)
		}
		if tt.older {
			// The node can watch only the sockets of a process in the pod. This one echoes after an upgrade.
			harness.Launch(t, harness.Command{Name: "app", Path: "/usr/bin/env", Args: []string{pooledAppEnv + "=1", os.Args[0]}, Net: c.Pod})
			addr = netip.AddrPortFrom(addr.Addr(), pooledHTTPPort)
			from = harness.NewDownstream(c.DownstreamNS, addr)
			wait.For(t, waitTimeout, "the application answers", func() error { return from.Get(t.Context()).Err })
			conn, _ := openStream(t, from, "/socket")
			next = func() { exchange(conn) }
		}
		next()
		requireNoError(t, u.intercept(fmt.Sprint(addr.Port()), 1))
		next()
		want := fmt.Sprintf("port %d %s", addr.Port(), tt.want)
		wait.For(t, waitTimeout, "the status says that "+want, func() error {
			next()
			if list := u.listIntercepts(); !strings.Contains(list, want) {
				return fmt.Errorf("intercepts: %s", list)
			}
			return nil
		})
		// A repetition would be taken for the warning of the next port.
		if warning := u.nextWarning(); !strings.HasPrefix(warning, want) || !strings.Contains(warning, "--all") {
			t.Errorf("%+v: the warning is %q", tt, warning)
		}
	}
}

// serveGreeting starts a server in the pod that sends greeting and then echoes its input.
func serveGreeting(t *testing.T, c *harness.Cluster, greeting string) netip.AddrPort {
	ln, err := launch.Listen(c.Pod.NS, c.V4.Addr().Addr().String())
	requireNoError(t, err)
	t.Cleanup(func() { ln.Close() })
	go func() {
		for {
			conn, err := ln.Accept()
			if err != nil {
				return
			}
			go func() {
				defer conn.Close()
				_, _ = io.Copy(conn, io.MultiReader(strings.NewReader(greeting), conn))
			}()
		}
	}()
	return netip.AddrPortFrom(c.V4.Addr().Addr(), uint16(ln.Addr().(*net.TCPAddr).Port))
}
