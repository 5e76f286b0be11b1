//go:build e2e

package harmless

import (
	"context"
	"crypto/sha256"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/netip"
	"strings"
	"sync"
	"testing"

	"trivet/internal/sys/netns"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
)

const echoNginxServer = `server { listen %[1]d %[3]s; listen %[2]d %[3]s; return 200 "$remote_addr $request $http_x_a $http_cookie"; }`

// An echoServer answers with what it has seen of a request. It has two ports, of which only one is ever intercepted.
type echoServer struct {
	name              string
	isHTTP2           bool
	control, filtered uint16
}

// startEchoServers starts real servers in the pod.
func startEchoServers(t *testing.T, c *harness.Cluster) (servers []echoServer) {
	harness.Require(t, harness.NGINX)
	needs.Programs(t, "node", "/usr/bin/python3")
	add := func(name string, isHTTP2 bool) echoServer {
		port := uint16(21000 + 2*len(servers))
		servers = append(servers, echoServer{name, isHTTP2, port, port + 1})
		return servers[len(servers)-1]
	}
	run := func(name string, args ...string) {
		harness.Launch(t, harness.Command{Name: "echo-" + name, Path: "/usr/bin/env", Args: args, Net: c.Pod, Quiet: true})
	}
	one, two, dir := add("nginx", false), add("nginx-h2", true), t.TempDir()
	blocks := fmt.Sprintf(echoNginxServer, one.control, one.filtered, "") + fmt.Sprintf(echoNginxServer, two.control, two.filtered, "http2")
	conf := writeFile(t, "nginx.conf", fmt.Sprintf(loneNginxConf, dir, blocks))
	run("nginx", harness.NGINX.Path(t), "-c", conf, "-p", dir, "-e", "stderr")
	one, two = add("node", false), add("node-h2", true)
	run("node", "node", "testdata/echo.js", fmt.Sprint("http1:", one.control), fmt.Sprint("http1:", one.filtered),
		fmt.Sprint("http2:", two.control), fmt.Sprint("http2:", two.filtered))
	one = add("python", false)
	run("python", "/usr/bin/python3", "testdata/echo.py", fmt.Sprint(one.control), fmt.Sprint(one.filtered))
	for _, s := range []echoServer{add("go", false), add("go-h2", true)} {
		serve(t, listenInPod(t, c, s.control), echo)
		serve(t, listenInPod(t, c, s.filtered), echo)
	}
	return servers
}

func listenInPod(t *testing.T, c *harness.Cluster, port uint16) net.Listener {
	ln, err := netns.Listen(t.Context(), c.Pod.NS, "tcp4", netip.AddrPortFrom(netip.IPv4Unspecified(), port).String())
	if err != nil {
		t.Fatal(err)
	}
	return ln
}

// serveLocally returns the port of a developer's program.
func serveLocally(t *testing.T, h http.HandlerFunc) int {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	serve(t, ln, h)
	return ln.Addr().(*net.TCPAddr).Port
}

// serve serves HTTP/1 and HTTP/2.
func serve(t *testing.T, ln net.Listener, h http.HandlerFunc) {
	s := &http.Server{
		Handler: h, Protocols: new(http.Protocols), ErrorLog: log.New(io.Discard, "", 0),
		ConnContext: func(ctx context.Context, c net.Conn) context.Context { return context.WithValue(ctx, recordedKey{}, c) },
	}
	s.Protocols.SetHTTP1(true)
	s.Protocols.SetUnencryptedHTTP2(true)
	go func() { _ = s.Serve(recordingListener{ln}) }()
	t.Cleanup(func() { s.Close() })
}

// echo also tells the very bytes of a request for /raw, which must not be pipelined.
func echo(w http.ResponseWriter, r *http.Request) {
	if r.URL.Path == "/hints" {
		w.WriteHeader(http.StatusEarlyHints)
	}
	body, err := io.ReadAll(r.Body)
	if r.URL.Path == "/close" {
		panic(http.ErrAbortHandler)
	}
	source, _, _ := net.SplitHostPort(r.RemoteAddr)
	w.Header().Set("Trailer", "Sum")
	fmt.Fprintln(w, source, r.Method, r.RequestURI, r.Proto, r.Host, r.Header, r.Trailer, err)
	switch {
	case r.URL.Path == "/raw" && r.ProtoMajor == 1:
		fmt.Fprintf(w, "%x", r.Context().Value(recordedKey{}).(*recordedConn).sum())
	case r.URL.Path == "/large":
		fmt.Fprint(w, strings.Repeat("x", 300_000))
	}
	w.Header().Set("Sum", fmt.Sprintf("%x", sha256.Sum256(body)))
}

type recordedKey struct{}

type recordingListener struct{ net.Listener }

func (l recordingListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &recordedConn{TCPConn: conn.(*net.TCPConn)}, nil
}

// A recordedConn keeps what it has read since its last write.
type recordedConn struct {
	*net.TCPConn
	mu    sync.Mutex
	input []byte // guarded by mu
}

func (c *recordedConn) Read(p []byte) (int, error) {
	n, err := c.TCPConn.Read(p)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.input = append(c.input, p[:n]...)
	return n, err
}

func (c *recordedConn) Write(p []byte) (int, error) {
	c.mu.Lock()
	c.input = nil
	c.mu.Unlock()
	return c.TCPConn.Write(p)
}

func (c *recordedConn) sum() [sha256.Size]byte {
	c.mu.Lock()
	defer c.mu.Unlock()
	return sha256.Sum256(c.input)
}
