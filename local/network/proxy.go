// The proxy serves SOCKS5, HTTP CONNECT and plain HTTP proxy requests on one port.
// It does not authenticate its clients.

package network

import (
	"context"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httputil"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/rpc/connqueue"
	"trivet/tunnel"
)

const (
	// handshakeTimeout bounds the wait for a client's request.
	handshakeTimeout = 30 * time.Second
	// idleTimeout and maxIdleConns have the values of http.DefaultTransport.
	idleTimeout, maxIdleConns = 90 * time.Second, 100
)

// A DialNameFunc connects to a host:port over TCP.
type DialNameFunc func(ctx context.Context, address string) (net.Conn, error)

type proxyServer struct {
	conns *Group
	dial  DialNameFunc
	plain *httputil.ReverseProxy
}

// serveProxy serves ln until it is closed. The tunnels that it opens belong to conns.
func serveProxy(ln net.Listener, conns *Group, dial DialNameFunc) {
	transport := &http.Transport{
		DialContext:        func(ctx context.Context, _, address string) (net.Conn, error) { return dial(ctx, address) },
		DisableCompression: true, IdleConnTimeout: idleTimeout, MaxIdleConns: maxIdleConns, MaxIdleConnsPerHost: maxIdleConns,
	}
	defer transport.CloseIdleConnections()
	quiet := log.New(io.Discard, "", 0) // clients see the errors
	s := &proxyServer{conns: conns, dial: dial, plain: &httputil.ReverseProxy{
		Rewrite:       restoreRequest,
		Transport:     transport,
		ErrorHandler:  writeError,
		ErrorLog:      quiet,
		FlushInterval: -1,
	}}
	web := &http.Server{
		Handler: s, ReadHeaderTimeout: handshakeTimeout, IdleTimeout: idleTimeout, ErrorLog: quiet,
		MaxHeaderValueCount: http.DefaultMaxHeaderBytes, // the destination decides how many are too many
	}
	queue := connqueue.New(ln.Addr(), 0)
	var wg sync.WaitGroup
	wg.Go(func() { _ = web.Serve(queue) }) // fails when the queue is closed
	conns.Serve(ln, func(ctx context.Context, conn net.Conn) { s.dispatch(ctx, conn, queue) })
	_ = queue.Close()
	wg.Wait()
	_ = web.Close()
}

// dispatch tells the protocols apart by their first byte.
func (s *proxyServer) dispatch(ctx context.Context, conn net.Conn, web *connqueue.Listener) {
	defer context.AfterFunc(ctx, func() { tunnel.Reset(conn) })()
	_ = conn.SetReadDeadline(time.Now().Add(handshakeTimeout))
	first := make([]byte, 1)
	switch _, err := io.ReadFull(conn, first); {
	case err != nil, first[0] < socksVersion: // SOCKS4 would wait for a response
	case first[0] == socksVersion:
		s.serveSOCKS(conn)
	default:
		if web.Put(ctx, tunnel.WithPrefix(conn, first)) {
			return
		}
	}
	_ = conn.Close()
}

// ServeHTTP rejects requests for the proxy itself, which a web page could send.
func (s *proxyServer) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	switch {
	case req.Method == http.MethodConnect:
		s.serveConnect(w, req)
	case req.URL.Scheme == "http" && req.URL.Host != "":
		w.Header()["Content-Type"] = nil                     // do not guess one
		_ = http.NewResponseController(w).EnableFullDuplex() // always supported for HTTP/1
		s.plain.ServeHTTP(w, req)
	default:
		http.Error(w, "trivet: this is a proxy; send CONNECT or an absolute http:// URL", http.StatusBadRequest)
	}
}

func (s *proxyServer) serveConnect(w http.ResponseWriter, req *http.Request) {
	// A half close would cancel the request's context.
	remote, err := s.dial(s.conns.Running(), req.Host)
	if err != nil {
		w.Header().Set("Connection", "close")
		writeError(w, req, err)
		return
	}
	conn, buffered, err := http.NewResponseController(w).Hijack()
	if err != nil {
		tunnel.Reset(remote)
		return
	}
	early, _ := buffered.Peek(buffered.Reader.Buffered())
	started := s.conns.Go(func(context.Context) {
		_, _ = io.WriteString(conn, "HTTP/1.1 200 Connection established\r\n\r\n") // Splice detects a failure
		s.conns.Splice(tunnel.WithPrefix(conn, early), remote)
	})
	if !started {
		tunnel.Reset(conn)
		tunnel.Reset(remote)
	}
}

// restoreRequest undoes the changes that suit only a reverse proxy.
func restoreRequest(r *httputil.ProxyRequest) {
	r.Out.URL.RawQuery = r.In.URL.RawQuery
	for _, name := range []string{"Forwarded", "X-Forwarded-For", "X-Forwarded-Host", "X-Forwarded-Proto"} {
		r.Out.Header[name] = r.In.Header[name]
	}
}

func writeError(w http.ResponseWriter, _ *http.Request, err error) {
	status := http.StatusBadGateway
	if errs.Code(err) == codes.PermissionDenied {
		status = http.StatusForbidden
	}
	http.Error(w, "trivet: "+errs.From(err).Message, status)
}

// StartProxy calls [serveProxy] in the background until stop is called.
func StartProxy(ln net.Listener, conns *Group, dial DialNameFunc) (stop func()) {
	var wg sync.WaitGroup
	wg.Go(func() { serveProxy(ln, conns, dial) })
	return func() {
		_ = ln.Close()
		wg.Wait()
	}
}

// ProxyVariables returns the environment entries that select the proxy at addr.
func ProxyVariables(addr net.Addr) []string {
	return []string{
		"http_proxy=http://" + addr.String(), "https_proxy=http://" + addr.String(),
		"all_proxy=socks5h://" + addr.String(), "no_proxy=localhost,127.0.0.1,::1",
	}
}
