package probes

import (
	"bufio"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// grpcHealthCheck is the path of the method that gRPC probes call.
	grpcHealthCheck = "/grpc.health.v1.Health/Check"
	// grpcServing is a length-prefixed HealthCheckResponse with the status SERVING.
	grpcServing = "\x00\x00\x00\x00\x02\x08\x01"
	// tlsHandshake is the first byte that a TLS client sends.
	tlsHandshake = 0x16
	// responseText is the body of the responder's HTTP responses.
	responseText = "container replaced by a trivet intercept\n"
)

// Limits of a connection to the responder. The timeout also applies while it is idle.
const (
	responderTimeout     = time.Minute
	responderHeaderBytes = 16 << 10
	responderStreams     = 8
)

// DialResponder returns a connection to a server that passes HTTP, HTTPS, TCP and gRPC
// probes. The server ends when the connection is closed.
func DialResponder() (net.Conn, error) {
	// Unlike net.Pipe, sockets can be half-closed.
	fds, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, os.NewSyscallError("socketpair", err)
	}
	near, nearErr := adoptSocket(fds[0])
	far, err := adoptSocket(fds[1])
	switch {
	case err == nil:
		go serveProbes(far)
		return near, nearErr
	case nearErr == nil:
		err = errors.Join(err, near.Close())
	}
	return nil, err
}

func adoptSocket(fd int) (net.Conn, error) {
	f := os.NewFile(uintptr(fd), "probe responder")
	defer f.Close()
	return net.FileConn(f)
}

func serveProbes(conn net.Conn) {
	buffered := bufio.NewReader(conn)
	conn = peekedConn{conn, buffered}
	if first, err := buffered.Peek(1); err == nil && first[0] == tlsHandshake {
		conn = tls.Server(conn, &tls.Config{
			NextProtos:     []string{"h2", "http/1.1"},
			GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return selfSigned() },
		})
	}
	server := http.Server{Handler: http.HandlerFunc(answerProbe), Protocols: new(http.Protocols), ErrorLog: log.New(io.Discard, "", 0)}
	// Callers that only look like probes arrive here too.
	server.ReadTimeout, server.MaxHeaderBytes = responderTimeout, responderHeaderBytes
	server.HTTP2 = &http.HTTP2Config{MaxConcurrentStreams: responderStreams, MaxReadFrameSize: responderHeaderBytes}
	server.Protocols.SetHTTP1(true)
	server.Protocols.SetHTTP2(true)
	server.Protocols.SetUnencryptedHTTP2(true)
	_ = server.Serve(&oneConnListener{conn: conn}) // returns at once; the connection is still served
}

func answerProbe(w http.ResponseWriter, r *http.Request) {
	body := responseText
	switch {
	case r.URL.Path == grpcHealthCheck:
		_, _ = io.Copy(io.Discard, r.Body)
		w.Header().Set("Content-Type", "application/grpc")
		w.Header().Set(http.TrailerPrefix+"Grpc-Status", "0")
		body = grpcServing
	case r.Method != http.MethodGet && r.Method != http.MethodHead:
		w.WriteHeader(http.StatusServiceUnavailable)
	}
	_, _ = io.WriteString(w, body)
}

// selfSigned returns a certificate for HTTPS probes, which do not verify it.
var selfSigned = sync.OnceValues(func() (*tls.Certificate, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	template := &x509.Certificate{Subject: pkix.Name{CommonName: "trivet"}, NotBefore: time.Now(), NotAfter: time.Now().AddDate(10, 0, 0)}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	return &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}, err
})

type peekedConn struct {
	net.Conn
	buffered *bufio.Reader
}

func (c peekedConn) Read(p []byte) (int, error) { return c.buffered.Read(p) }

// A oneConnListener accepts a single connection.
type oneConnListener struct {
	conn     net.Conn
	accepted bool
}

func (l *oneConnListener) Accept() (net.Conn, error) {
	if l.accepted {
		return nil, net.ErrClosed
	}
	l.accepted = true
	return l.conn, nil
}

func (l *oneConnListener) Addr() net.Addr { return l.conn.LocalAddr() }
func (l *oneConnListener) Close() error   { return nil }
