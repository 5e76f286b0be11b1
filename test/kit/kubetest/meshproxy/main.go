//go:build linux

// Command meshproxy stands in for the proxy of a service mesh, to which a pod's packet filter
// sends all TCP connections over IPv4. It forwards HTTP/1 and h2c to each connection's original
// destination, and keeps its own connections in pools. Between two proxies it requires mutual TLS.
//
//	meshproxy [FLAGS]               serve the pod that it runs in, as a sidecar does
//	meshproxy -node SOCKET [FLAGS]  serve the pods that enroll, from inside their networks, as ztunnel does
//	meshproxy -enroll SOCKET        pass this pod's network to the node's proxy, and exit
package main

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"flag"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httputil"
	"net/netip"
	"os"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"trivet/internal/sys/netns"
)

// fromCaller is the value of -source that keeps the caller's address.
const fromCaller = "caller"

var (
	inbound      = flag.Int("inbound", 15006, "port for the connections to the pod")
	outbound     = flag.Int("outbound", 15001, "port for the connections from the pod")
	source       = flag.String("source", "0.0.0.0", "address from which to call the application, or "+fromCaller)
	inboundMark  = flag.Int("inbound-mark", 0, "packet mark of the connections to the application")
	outboundMark = flag.Int("outbound-mark", 0, "packet mark of the connections to other pods")
	tproxy       = flag.Bool("tproxy", false, "inbound connections arrive by TPROXY instead of REDIRECT")
)

func main() {
	node := flag.String("node", "", "Unix socket on which pods enroll")
	enrollAt := flag.String("enroll", "", "Unix socket of the node's proxy")
	flag.Parse()
	switch {
	case *enrollAt != "":
		enroll(*enrollAt)
	case *node != "":
		_ = os.Remove(*node) // of an earlier proxy, if any
		for l := must(net.ListenUnix("unix", &net.UnixAddr{Name: *node})); ; {
			admit(must(l.AcceptUnix()))
		}
	default:
		servePod(must(netns.Current()))
		select {}
	}
}

func must[T any](v T, err error) T {
	check(err)
	return v
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

// enroll returns once the node's proxy listens in this pod.
func enroll(socket string) {
	conn := must(net.DialUnix("unix", nil, &net.UnixAddr{Name: socket}))
	_, _, err := conn.WriteMsgUnix([]byte{0}, unix.UnixRights(must(unix.Open("/proc/self/ns/net", unix.O_RDONLY, 0))), nil)
	check(err)
	must(io.ReadAll(conn))
}

// admit is the other side of enroll.
func admit(conn *net.UnixConn) {
	defer conn.Close()
	rights := make([]byte, unix.CmsgSpace(4))
	_, n, _, _, err := conn.ReadMsgUnix(make([]byte, 1), rights)
	check(err)
	fds := must(unix.ParseUnixRights(&must(unix.ParseSocketControlMessage(rights[:n]))[0]))
	servePod(must(netns.FromFile(os.NewFile(uintptr(fds[0]), "pod"))))
}

// servePod starts to serve both directions of the pod whose network is ns.
func servePod(ns *netns.Handle) {
	p := &proxy{ns: ns, tls: newMutualTLS(), pools: map[poolKey]*http.Transport{}}
	p.serve(tls.NewListener(p.listen(*inbound, *tproxy), p.tls), true)
	p.serve(p.listen(*outbound, false), false)
}

// newMutualTLS returns the configuration of clients and servers. All proxies have the same key, and accept no other.
func newMutualTLS() *tls.Config {
	key := ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))
	template := &x509.Certificate{DNSNames: []string{"mesh"}, NotAfter: time.Now().AddDate(1, 0, 0)}
	der := must(x509.CreateCertificate(rand.Reader, template, template, key.Public(), key))
	return &tls.Config{
		Certificates: []tls.Certificate{{Certificate: [][]byte{der}, PrivateKey: key}},
		NextProtos:   []string{"h2", "http/1.1"}, ClientAuth: tls.RequireAnyClientCert, InsecureSkipVerify: true,
		VerifyConnection: func(s tls.ConnectionState) error {
			if !key.Public().(ed25519.PublicKey).Equal(s.PeerCertificates[0].PublicKey) {
				return errors.New("the peer is not in the mesh")
			}
			return nil
		},
	}
}

// A proxy serves one pod.
type proxy struct {
	ns  *netns.Handle
	tls *tls.Config

	mu    sync.Mutex
	pools map[poolKey]*http.Transport
}

// A poolKey holds what the connections of a pool have in common.
type poolKey struct {
	source [4]byte
	mark   int
	// toApp is unset for connections to another proxy.
	toApp, http2 bool
}

func (p *proxy) listen(port int, transparent bool) (l net.Listener) {
	config := net.ListenConfig{Control: control(func(fd int) error {
		if !transparent {
			return nil
		}
		return unix.SetsockoptInt(fd, unix.SOL_IP, unix.IP_TRANSPARENT, 1)
	})}
	config.SetMultipathTCP(false)
	open := func() (err error) {
		l, err = config.Listen(context.Background(), "tcp4", fmt.Sprint(":", port))
		return err
	}
	check(p.inPod(open))
	return l
}

// inPod calls fn, whose sockets belong to the pod's network.
func (p *proxy) inPod(fn func() error) error {
	// A sidecar is there already, and lacks the privilege to enter it.
	if must(netns.Identify("/proc/thread-self/ns/net")) == p.ns.ID() {
		return fn()
	}
	return p.ns.Do(fn)
}

func control(set func(fd int) error) func(string, string, syscall.RawConn) error {
	return func(_, _ string, c syscall.RawConn) (err error) {
		check(c.Control(func(fd uintptr) { err = set(int(fd)) }))
		return err
	}
}

// destinationKey is the context key of a connection's original destination, a string.
type destinationKey struct{}

func (p *proxy) serve(l net.Listener, toApp bool) {
	scheme := map[bool]string{true: "http", false: "https"}[toApp]
	forward := func(w http.ResponseWriter, r *http.Request) {
		rewrite := func(r *httputil.ProxyRequest) {
			r.Out.URL.Scheme, r.Out.URL.Host = scheme, r.In.Context().Value(destinationKey{}).(string)
		}
		(&httputil.ReverseProxy{Rewrite: rewrite, Transport: p.findPool(r, toApp)}).ServeHTTP(w, r)
	}
	server := &http.Server{Handler: http.HandlerFunc(forward), Protocols: new(http.Protocols)}
	server.ConnContext = func(ctx context.Context, c net.Conn) context.Context {
		return context.WithValue(ctx, destinationKey{}, findDestination(c))
	}
	server.Protocols.SetHTTP1(true)
	server.Protocols.SetHTTP2(true)
	server.Protocols.SetUnencryptedHTTP2(true)
	go func() { log.Fatal(server.Serve(l)) }()
}

// findDestination returns the address that the peer of c has dialed.
func findDestination(c net.Conn) (address string) {
	if secure, ok := c.(*tls.Conn); ok {
		c = secure.NetConn()
	}
	address = c.LocalAddr().String() // right unless the packet filter has translated it
	check(must(c.(*net.TCPConn).SyscallConn()).Control(func(fd uintptr) {
		// The result is a sockaddr_in, for which package unix has no function of its own.
		if raw, err := unix.GetsockoptIPv6Mreq(int(fd), unix.SOL_IP, unix.SO_ORIGINAL_DST); err == nil {
			b := raw.Multiaddr
			address = netip.AddrPortFrom(netip.AddrFrom4([4]byte(b[4:8])), uint16(b[2])<<8|uint16(b[3])).String()
		}
	}))
	return address
}

// findPool returns the pool for the next hop of r, which keeps its version of HTTP.
func (p *proxy) findPool(r *http.Request, toApp bool) *http.Transport {
	key := poolKey{mark: *outboundMark, toApp: toApp, http2: r.ProtoMajor == 2}
	if toApp && *source == fromCaller {
		key.mark, key.source = *inboundMark, netip.MustParseAddrPort(r.RemoteAddr).Addr().As4()
	} else if toApp {
		key.mark, key.source = *inboundMark, netip.MustParseAddr(*source).As4()
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.pools[key] == nil {
		// With one connection to each destination, a test knows that its next request reuses it.
		pool := &http.Transport{
			MaxConnsPerHost: 1, TLSClientConfig: p.tls.Clone(), Protocols: new(http.Protocols), DisableCompression: true,
		}
		pool.DialContext = func(ctx context.Context, _, address string) (net.Conn, error) { return p.dial(ctx, key, address) }
		pool.TLSClientConfig.NextProtos = nil // the transport offers its own
		pool.Protocols.SetHTTP1(!key.http2)
		pool.Protocols.SetHTTP2(key.http2 && !toApp)
		pool.Protocols.SetUnencryptedHTTP2(key.http2 && toApp)
		p.pools[key] = pool
	}
	return p.pools[key]
}

func (p *proxy) dial(ctx context.Context, key poolKey, address string) (conn net.Conn, _ error) {
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: key.source[:]}, Control: control(func(fd int) error {
		// Both options need a privilege, which only the proxies that set marks have.
		if key.mark == 0 {
			return nil
		}
		markErr := unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_MARK, key.mark)
		return errors.Join(markErr, unix.SetsockoptInt(fd, unix.SOL_IP, unix.IP_TRANSPARENT, 1))
	})}
	err := p.inPod(func() (err error) {
		conn, err = dialer.DialContext(ctx, "tcp4", address)
		return err
	})
	return conn, err
}
