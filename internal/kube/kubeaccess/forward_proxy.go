package kubeaccess

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"net/http"
	"os"
	"time"

	"k8s.io/client-go/rest"

	"trivet/internal/kube/kubeapi"
	"trivet/internal/rpc/dialer"
)

const (
	// proxyHeadStart is the time that a dial loses if a firewall keeps the API server from the pod. It is
	// the smallest delay that RFC 8305 recommends.
	proxyHeadStart = 100 * time.Millisecond
	// proxySpareLifetime leaves most of the five seconds that a server allows for a handshake.
	// Unlike a spare port-forward, a proxied connection has already reached the server.
	proxySpareLifetime = 2 * time.Second
	// defaultProxyAnswerTimeout equals the server's handshake timeout. It leaves a call, which has 15
	// seconds, the time to dial again.
	defaultProxyAnswerTimeout = 5 * time.Second
	// proxyPause is how long dials skip the proxy after it has opened a useless connection.
	proxyPause = time.Minute
)

// openProxy returns nil if the API server does not connect to target.
func (f *forwarder) openProxy(ctx context.Context, target forwardTarget) *tunnel {
	if at := f.proxyFailedAt.Load(); at != nil && time.Since(*at) < proxyPause {
		return nil
	}
	client := f.client()
	request := client.REST(kubeapi.Pods).Get().Namespace(target.Namespace).
		Resource("pods").Name(target.Pod + ":" + target.Port).SubResource("proxy")
	t, err := f.openTunnel(ctx, client.Config(), request.URL().JoinPath("/").String(), upgradeProxy)
	if err != nil {
		return nil
	}
	// Servers never speak first, so net/http has buffered nothing of the socket's data.
	c := &proxyConn{Conn: t.socket, forwarder: f}
	c.silence = time.AfterFunc(f.proxyAnswerTimeout, c.giveUp)
	t.ReadWriteCloser, t.proxied = c, c
	return t
}

func upgradeProxy(ctx context.Context, config *rest.Config, url string) (io.ReadWriteCloser, error) {
	return upgradeHTTP(ctx, config, http.MethodGet, url, http.Header{"Upgrade": {dialer.UpgradeProtocol}})
}

// A proxyConn is a connection through the pod proxy. If the server never answers, it fails and
// further dials use port-forwards: a gateway may have accepted an upgrade that it cannot carry,
// or a flood may have evicted the silent connection.
type proxyConn struct {
	net.Conn
	forwarder *forwarder
	// silence calls giveUp, unless the server's first byte or Close stops it first.
	silence *time.Timer
}

func (c *proxyConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if n > 0 {
		c.silence.Stop()
	}
	c.checkError(err)
	return n, err
}

func (c *proxyConn) Write(b []byte) (int, error) {
	n, err := c.Conn.Write(b)
	c.checkError(err)
	return n, err
}

// checkError gives up at once if the peer has ended the connection without an answer.
func (c *proxyConn) checkError(err error) {
	endedByPeer := err != nil && !errors.Is(err, net.ErrClosed) && !errors.Is(err, os.ErrDeadlineExceeded)
	if endedByPeer && c.silence.Stop() {
		c.giveUp()
	}
}

func (c *proxyConn) giveUp() {
	c.forwarder.proxyFailedAt.Store(new(time.Now()))
	_ = closeSocket(c.Conn)
}

func (c *proxyConn) Close() error {
	c.silence.Stop()
	return closeSocket(c.Conn)
}

// closeSocket skips the closing alert of TLS, which would wait for a stalled API server.
func closeSocket(socket net.Conn) error {
	for {
		layer, ok := socket.(*tls.Conn)
		if !ok {
			return socket.Close()
		}
		socket = layer.NetConn()
	}
}
