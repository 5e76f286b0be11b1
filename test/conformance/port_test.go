//go:build e2e

package conformance

import (
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"testing"
	"time"

	"trivet/internal/sys/netns"
	"trivet/internal/sys/sockdiag"
	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

// timeout bounds every wait. Only a failing test reaches it.
const timeout = time.Minute

// A request matches a filter if it has the header X-Dev: matchedDeveloper, or matchedPath.
const matchedDeveloper, matchedPath = "ann", "/bob"

func TestMain(m *testing.M) {
	if len(os.Args) == 4 && os.Args[1] == interopCommand {
		runInteropClient(os.Args[2], os.Args[3])
		return
	}
	os.Exit(harness.Main(m))
}

// A route leads through the filtered port to the application or to the local process.
// Only one of them runs a suite's server, so a misrouted request fails.
type route struct {
	*harness.Cluster
	// Either developer or path selects the route.
	developer, path string
	openListener    func() (net.Listener, error)
}

func TestFilteredPort(t *testing.T) {
	harness.Require(t, harness.NGINX)
	c := harness.Start(t)
	must(t, c.Nginx.Stop()) // each suite has its own application
	local := harness.FreePort(t)
	for name, args := range map[string][]string{
		"ann": {"--header", "x-dev=" + matchedDeveloper, "--via", "relay"},
		"bob": {"--route", matchedPath},
	} {
		c.StartIntercept(t, harness.InterceptOptions{Name: name, LocalPort: local, Args: args}).Await(t, timeout, "active", 0)
	}

	t.Run("source address", func(t *testing.T) { checkSourceAddress(t, c) })
	toApp := route{c, "other", "/", func() (net.Listener, error) {
		ln, err := netns.Listen(t.Context(), c.Pod.NS, "tcp", c.V4.Addr().String())
		if err == nil {
			awaitNode(t, c)
		}
		return ln, err
	}}
	t.Run("unmatched", toApp.runSuites)
	t.Run("matched", func(t *testing.T) {
		// Without an application, the port would refuse. It also judges the frames that belong to no request.
		serveHTTP(t, toApp.listen(t), func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusMisdirectedRequest) })
		route{c, matchedDeveloper, matchedPath, func() (net.Listener, error) {
			return net.Listen("tcp", fmt.Sprint("127.0.0.1:", local))
		}}.runSuites(t)
	})
}

// awaitNode waits until the node accepts the connections of an application that has begun to listen, and accepts none yet.
func awaitNode(t *testing.T, c *harness.Cluster) {
	wait.For(t, timeout, "the node accepts connections", func() error {
		conn, err := c.V4.Dial(t.Context())
		if err != nil {
			return err
		}
		defer conn.Close()
		s, err := sockdiag.Lookup(c.Pod.NS, c.V4.Addr(), conn.LocalAddr().(*net.TCPAddr).AddrPort())
		if err == nil && s.Inode == 0 {
			return errors.New("the connection is in a queue")
		}
		return err
	})
}

func (r route) runSuites(t *testing.T) {
	t.Run("exchanges", r.checkExchanges)
	t.Run("WebSocket", r.checkWebSocket)
	t.Run("gRPC interop", r.checkInterop)
	t.Run("h2spec", r.checkH2Spec)
}

// listen listens at the end of the route until the test ends.
func (r route) listen(t *testing.T) *net.TCPListener {
	t.Helper()
	ln, err := r.openListener()
	must(t, err)
	t.Cleanup(func() { ln.Close() })
	return ln.(*net.TCPListener)
}

// dial returns a connection to the filtered port that is closed when the test ends.
func dial(t *testing.T, from *harness.Downstream) net.Conn {
	t.Helper()
	conn, err := from.Dial(t.Context())
	must(t, err)
	t.Cleanup(func() { conn.Close() })
	must(t, conn.SetDeadline(time.Now().Add(timeout)))
	return conn.Conn
}

// serveHTTP serves HTTP/1 and h2c until the test ends.
func serveHTTP(t *testing.T, ln net.Listener, h http.HandlerFunc) {
	s := &http.Server{Handler: h, Protocols: new(http.Protocols), ErrorLog: log.New(io.Discard, "", 0)}
	s.Protocols.SetHTTP1(true)
	s.Protocols.SetUnencryptedHTTP2(true)
	go func() { _ = s.Serve(ln) }()
	t.Cleanup(func() { s.Close() })
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
