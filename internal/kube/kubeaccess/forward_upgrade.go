package kubeaccess

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"strings"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	utilnet "k8s.io/apimachinery/pkg/util/net"
	protocols "k8s.io/apimachinery/pkg/util/portforward"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/portforward"
	"k8s.io/client-go/transport/websocket"
	"k8s.io/streaming/pkg/httpstream"
)

// maxErrorSize limits the text that is read from an error response, in bytes.
const maxErrorSize = 16 << 10

// A tunnel is an upgraded connection to the API server.
type tunnel struct {
	io.ReadWriteCloser
	// socket is the connection beneath. Closing it interrupts all I/O.
	socket net.Conn
	// proxied is set if the tunnel carries the pod's bytes as they are, and not in SPDY frames.
	proxied *proxyConn
}

type upgradeFunc func(ctx context.Context, config *rest.Config, url string) (io.ReadWriteCloser, error)

// openTunnel calls upgrade and interrupts it when ctx is done, which the WebSocket
// library does not do by itself.
func (f *forwarder) openTunnel(ctx context.Context, config *rest.Config, url string, upgrade upgradeFunc) (*tunnel, error) {
	t, stop := new(tunnel), func() bool { return true }
	start := time.Now()
	trace := &httptrace.ClientTrace{GotConn: func(info httptrace.GotConnInfo) {
		t.socket = info.Conn
		f.connectTime.Store(new(time.Since(start)))
		stop = context.AfterFunc(ctx, func() { _ = info.Conn.Close() })
	}}
	var err error
	t.ReadWriteCloser, err = upgrade(httptrace.WithClientTrace(ctx, trace), config, url)
	if !stop() || err != nil {
		return nil, cmp.Or(context.Cause(ctx), err)
	}
	return t, nil
}

func upgradeWebSocket(ctx context.Context, config *rest.Config, url string) (io.ReadWriteCloser, error) {
	transport, holder, err := websocket.RoundTripperFor(config)
	if err != nil {
		return nil, err
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return nil, err
	}
	conn, err := websocket.Negotiate(transport, holder, req, protocols.WebsocketsSPDYTunnelingPortForwardV1)
	if err != nil {
		return nil, err
	}
	return portforward.NewTunnelingConnection("trivet", conn), nil
}

// refusalCause returns the response with which a server refused a WebSocket, or nil if
// err is not a refusal.
func refusalCause(err error) error {
	if refusal, ok := errors.AsType[*httpstream.UpgradeFailureError](err); ok {
		return refusal.Cause
	}
	return nil
}

// upgradeSPDY uses net/http, because client-go's upgrader does not expose the connection.
func upgradeSPDY(ctx context.Context, config *rest.Config, url string) (io.ReadWriteCloser, error) {
	header := http.Header{"Upgrade": {"SPDY/3.1"}, httpstream.HeaderProtocolVersion: {protocols.PortForwardV1Name}}
	return upgradeHTTP(ctx, config, http.MethodPost, url, header)
}

func upgradeHTTP(ctx context.Context, config *rest.Config, method, url string, header http.Header) (io.ReadWriteCloser, error) {
	tlsConfig, err := rest.TLSConfigFor(config)
	if err != nil {
		return nil, err
	}
	base := &http.Transport{TLSClientConfig: tlsConfig, Proxy: config.Proxy, DialContext: config.Dial, Protocols: new(http.Protocols)}
	base.Protocols.SetHTTP1(true)
	if base.Proxy == nil {
		base.Proxy = utilnet.NewProxierWithNoProxyCIDR(http.ProxyFromEnvironment)
	}
	defer base.CloseIdleConnections()
	transport, err := rest.HTTPWrappersForConfig(config, base)
	if err != nil {
		return nil, err
	}
	req, err := http.NewRequestWithContext(ctx, method, url, nil)
	if err != nil {
		return nil, err
	}
	req.Header = header
	req.Header.Set("Connection", "Upgrade")
	resp, err := transport.RoundTrip(req)
	if err != nil {
		return nil, err
	}
	if conn, ok := resp.Body.(io.ReadWriteCloser); ok && resp.StatusCode == http.StatusSwitchingProtocols {
		return conn, nil
	}
	defer resp.Body.Close()
	return nil, readStatus(resp)
}

// readStatus converts an error response. Kubelets and proxies send plain text.
func readStatus(resp *http.Response) error {
	body, _ := io.ReadAll(io.LimitReader(resp.Body, maxErrorSize)) // the code is enough
	var status metav1.Status
	if json.Unmarshal(body, &status) != nil || status.Code == 0 {
		text, _, _ := strings.Cut(strings.TrimSpace(string(body)), "\n")
		status = metav1.Status{Code: int32(resp.StatusCode), Message: strings.TrimSuffix(resp.Status+": "+text, ": ")}
	}
	return &apierrors.StatusError{ErrStatus: status}
}
