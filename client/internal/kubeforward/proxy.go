package kubeforward

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"net/http"
	"os"
	"sync/atomic"
	"time"

	"k8s.io/client-go/rest"

	"trivet/internal/kube"
	"trivet/internal/rpc/dialer"
)

const (
	// proxyHeadStart is what a dial loses if a firewall keeps the API server from the pod. It is
	// the smallest delay that RFC 8305 recommends.
	proxyHeadStart = 100 * time.Millisecond
	// proxySpareLifetime leaves most of the five seconds that a server allows for a handshake.
	// Unlike a spare port-forward, a proxied connection has already reached the server.
	proxySpareLifetime = 2 * time.Second
	// proxyPause is how long dials skip the proxy after it has opened a useless connection.
	proxyPause = time.Minute
)

// openProxy returns nil if the API server does not connect to target.
func (f *Forwarder) openProxy(ctx context.Context, target Target) *tunnel {
	if at := f.proxyFailedAt.Load(); at != nil && time.Since(*at) < proxyPause {
		return nil
	}
	client := f.client()
	request := client.REST(kube.Pods).Get().Namespace(target.Namespace).Resource("pods").Name(target.Pod + ":" + target.Port).SubResource("proxy")
	t, err := openTunnel(ctx, client.Config(), request.URL().JoinPath("/").String(), upgradeProxy)
	if err != nil {
		return nil
	}
	// Servers never speak first, so net/http has buffered nothing of the socket's data.
	t.proxied = &proxyConn{Conn: t.socket, forwarder: f}
	return t
}

func upgradeProxy(ctx context.Context, config *rest.Config, url string) (io.ReadWriteCloser, error) {
	return upgradeHTTP(ctx, config, http.MethodGet, url, http.Header{"Upgrade": {dialer.UpgradeProtocol}})
}

// A proxyConn is a connection through the pod proxy.
type proxyConn struct {
	net.Conn
	forwarder *Forwarder
	answered  atomic.Bool
}

// Read makes further dials use port-forwards if the server never answers. A gateway may have
// accepted an upgrade that it cannot carry, or a flood may have evicted the silent connection.
func (c *proxyConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if n > 0 {
		c.answered.Store(true)
	}
	endedByPeer := err != nil && !errors.Is(err, net.ErrClosed) && !errors.Is(err, os.ErrDeadlineExceeded)
	if endedByPeer && !c.answered.Load() {
		c.forwarder.proxyFailedAt.Store(new(time.Now()))
	}
	return n, err
}

// Close skips the closing alert of TLS, which would wait for a stalled API server.
func (c *proxyConn) Close() error {
	socket := c.Conn
	for {
		layer, ok := socket.(*tls.Conn)
		if !ok {
			return socket.Close()
		}
		socket = layer.NetConn()
	}
}
