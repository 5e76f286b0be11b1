package dialer

import (
	"bufio"
	"cmp"
	"context"
	"crypto/tls"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strings"

	"golang.org/x/net/http/httpproxy"
	"golang.org/x/net/proxy"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

// ReasonProxy means that a proxy is misconfigured, is unreachable, or did not open
// the connection.
const ReasonProxy = "PROXY_FAILED"

// maxResponseHeader is the size limit of a response to CONNECT in bytes.
const maxResponseHeader = 16 << 10

// defaultPorts has an entry for each supported proxy scheme.
var defaultPorts = map[string]string{"http": "80", "https": "443", "socks5": "1080", "socks5h": "1080"}

// FromEnvironment returns a Dialer for the proxy in HTTPS_PROXY or else ALL_PROXY,
// in upper or lower case. Loopback addresses and addresses that match NO_PROXY bypass
// it. The proxy resolves host names. If its URL is invalid, dials that need it fail.
func FromEnvironment(getenv func(string) string) Dialer {
	for _, name := range []string{"HTTPS_PROXY", "https_proxy", "ALL_PROXY", "all_proxy"} {
		if value := getenv(name); value != "" {
			// httpproxy ignores invalid URLs, so it is used only to match NO_PROXY.
			rules := httpproxy.Config{HTTPSProxy: "placeholder", NoProxy: cmp.Or(getenv("NO_PROXY"), getenv("no_proxy"))}
			return &proxyDialer{variable: name, rawURL: value, match: rules.ProxyFunc()}
		}
	}
	return TCP{}
}

type proxyDialer struct {
	variable, rawURL string
	match            func(*url.URL) (*url.URL, error) // returns nil to bypass the proxy
}

func (p *proxyDialer) bypasses(address string) bool {
	matched, err := p.match(&url.URL{Scheme: "https", Host: address})
	return err == nil && matched == nil
}

func (p *proxyDialer) Dial(ctx context.Context, address string) (net.Conn, error) {
	if p.bypasses(address) {
		return TCP{}.Dial(ctx, address)
	}
	u, err := parseProxyURL(p.rawURL)
	if err != nil {
		return nil, errs.New(codes.InvalidArgument, ReasonProxy, "invalid %s: %w", p.variable, err).
			WithHint("use SCHEME://[USER:PASSWORD@]HOST:PORT, where SCHEME is http, https or socks5")
	}
	dial := dialHTTP
	if strings.HasPrefix(u.Scheme, "socks5") {
		dial = dialSOCKS
	}
	conn, err := dial(ctx, u, address)
	if err != nil {
		return nil, errs.New(codes.Unavailable, ReasonProxy, "proxy %s: %w", u.Host, cmp.Or(context.Cause(ctx), err)).
			WithHint("check the address and credentials in %s and that the proxy allows connections to %s, or bypass it with NO_PROXY",
				p.variable, address)
	}
	return conn, nil
}

// parseProxyURL fills in the default scheme and port. Its errors do not quote the
// URL, which may contain a password.
func parseProxyURL(raw string) (*url.URL, error) {
	if !strings.Contains(raw, "://") {
		raw = "http://" + raw
	}
	u, err := url.Parse(raw)
	if err != nil || u.Hostname() == "" {
		return nil, errors.New("malformed URL")
	}
	port, ok := defaultPorts[u.Scheme]
	if !ok {
		return nil, fmt.Errorf("unsupported scheme %q", u.Scheme)
	}
	u.Host = net.JoinHostPort(u.Hostname(), cmp.Or(u.Port(), port))
	return u, nil
}

func dialSOCKS(ctx context.Context, u *url.URL, address string) (net.Conn, error) {
	d, err := proxy.FromURL(u, proxy.Direct)
	if err != nil {
		return nil, err
	}
	return d.(proxy.ContextDialer).DialContext(ctx, "tcp", address)
}

func dialHTTP(ctx context.Context, u *url.URL, address string) (net.Conn, error) {
	raw, err := TCP{}.Dial(ctx, u.Host)
	if err != nil {
		return nil, err
	}
	conn := raw
	if u.Scheme == "https" {
		conn = tls.Client(raw, &tls.Config{ServerName: u.Hostname()})
	}
	stop := context.AfterFunc(ctx, func() { _ = raw.Close() })
	err = requestTunnel(conn, u.User, address)
	if !stop() {
		err = context.Cause(ctx)
	}
	if err != nil {
		_ = raw.Close()
		return nil, err
	}
	return conn, nil
}

// requestTunnel sends a CONNECT request and reads the response.
func requestTunnel(conn net.Conn, user *url.Userinfo, address string) error {
	req := &http.Request{
		Method: http.MethodConnect,
		URL:    &url.URL{Opaque: address},
		Host:   address,
		Header: http.Header{"User-Agent": {"trivet"}},
	}
	if user != nil {
		password, _ := user.Password()
		req.Header.Set("Proxy-Authorization", "Basic "+base64.StdEncoding.EncodeToString([]byte(user.Username()+":"+password)))
	}
	if err := req.Write(conn); err != nil {
		return err
	}
	// Buffering loses nothing, because servers and nodes never send first.
	resp, err := http.ReadResponse(bufio.NewReader(io.LimitReader(conn, maxResponseHeader)), req)
	if err != nil {
		return fmt.Errorf("read response to CONNECT: %w", err)
	}
	if resp.StatusCode/100 != 2 {
		return fmt.Errorf("CONNECT failed with status %q", resp.Status)
	}
	return nil
}
