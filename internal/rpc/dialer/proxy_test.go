package dialer

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"trivet/internal/errs"
	_ "trivet/test/kit/strict"
)

// target cannot be resolved, so a dial succeeds only if the proxy receives the name.
const target = "server.invalid:7400"

func fromMap(env map[string]string) Dialer {
	return FromEnvironment(func(name string) string { return env[name] })
}

// startProxy starts a CONNECT proxy that requires ann:s3cr@t and echoes tunneled data.
func startProxy(t *testing.T) (address string) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		r.Header.Set("Authorization", r.Header.Get("Proxy-Authorization"))
		if user, password, _ := r.BasicAuth(); user != "ann" || password != "s3cr@t" {
			w.WriteHeader(http.StatusProxyAuthRequired)
			return
		}
		if r.Method != http.MethodConnect || r.RequestURI != target {
			t.Errorf("request = %s %s, want CONNECT %s", r.Method, r.RequestURI, target)
		}
		conn, _, err := http.NewResponseController(w).Hijack()
		if err != nil {
			t.Error(err)
			return
		}
		defer conn.Close()
		_, _ = io.Copy(conn, io.MultiReader(strings.NewReader("HTTP/1.0 200 Connection established\r\n\r\n"), conn))
	}))
	t.Cleanup(server.Close)
	return server.Listener.Addr().String()
}

func TestConnect(t *testing.T) {
	address := "ann:s3cr%40t@" + startProxy(t)
	for _, env := range []map[string]string{
		{"HTTPS_PROXY": "http://" + address, "ALL_PROXY": "ftp://ignored"},
		{"https_proxy": address},
		{"ALL_PROXY": "http://" + address, "NO_PROXY": "other.invalid"},
	} {
		ctx, cancel := context.WithCancel(t.Context())
		conn, err := fromMap(env).Dial(ctx, target)
		cancel()
		if err != nil {
			t.Fatalf("Dial() with %v = %v", env, err)
		}
		got := make([]byte, 4)
		_, _ = io.WriteString(conn, "ping")
		if _, err := io.ReadFull(conn, got); err != nil || string(got) != "ping" {
			t.Errorf("read %q, %v; want ping", got, err)
		}
		conn.Close()
	}
}

func TestProxyErrors(t *testing.T) {
	for proxyURL, want := range map[string]string{
		"http://ann:hunter2@" + startProxy(t): "407 Proxy Authentication Required",
		"http://ann:hunter2@127.0.0.1:1":      "proxy 127.0.0.1:1",
		"socks5h://ann:hunter2@127.0.0.1:1":   "proxy 127.0.0.1:1",
		"socks4://ann:hunter2@proxy":          `unsupported scheme "socks4"`,
		"http://ann:hunter2@proxy:port":       "invalid ALL_PROXY",
	} {
		_, err := fromMap(map[string]string{"ALL_PROXY": proxyURL}).Dial(t.Context(), target)
		if errs.Reason(err) != ReasonProxy || !strings.Contains(err.Error(), want) || strings.Contains(err.Error()+errs.From(err).Hint, "hunter2") {
			t.Errorf("Dial() through %s = %v, want %q and no password", proxyURL, err, want)
		}
	}
}

func TestCancelWhileProxyHangs(t *testing.T) {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer ln.Close()
	for scheme := range defaultPorts {
		ctx, cancel := context.WithCancel(t.Context())
		go func() {
			defer cancel()
			if conn, err := ln.Accept(); err == nil {
				t.Cleanup(func() { conn.Close() })
				_, _ = conn.Read(make([]byte, 1))
			}
		}()
		_, err := fromMap(map[string]string{"ALL_PROXY": scheme + "://" + ln.Addr().String()}).Dial(ctx, target)
		if !errors.Is(err, context.Canceled) {
			t.Errorf("Dial() through %s = %v, want context.Canceled", scheme, err)
		}
	}
}

func TestBypass(t *testing.T) {
	d := fromMap(map[string]string{"HTTPS_PROXY": "proxy", "no_proxy": ".corp.invalid,192.0.2.0/24"}).(*proxyDialer)
	for address, want := range map[string]bool{
		"a.corp.invalid:7400": true, "192.0.2.7:7400": true, "localhost:7400": true, "[::1]:7400": true,
		target: false, "198.51.100.1:7400": false,
	} {
		if got := d.bypasses(address); got != want {
			t.Errorf("bypasses(%s) = %t, want %t", address, got, want)
		}
	}
}
