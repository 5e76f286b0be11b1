//go:build linux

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
	"math"
	"net"
	"net/http"
	"os"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"trivet/internal/rpc/connqueue"
	"trivet/internal/runtime/panics"
	"trivet/tunnel"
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

// Limits of a connection to the responder, which serves one request at a time. The timeout also
// applies while it is idle.
const (
	responderTimeout     = time.Minute
	responderHeaderBytes = 4 << 10
	// These values are the smallest that HTTP/2 allows.
	responderFrameBytes, responderWindowBytes = 16 << 10, 64 << 10
)

// DialResponder returns a connection to a server that passes HTTP, HTTPS, TCP and gRPC probes. The
// server ends when the connection is closed.
func DialResponder() (net.Conn, error) {
	near, far, err := socketPair()
	if err != nil {
		return nil, err
	}
	go serveProbes(far)
	return near, nil
}

func socketPair() (near, far net.Conn, err error) {
	// Unlike net.Pipe, sockets can be half-closed.
	fds, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, nil, os.NewSyscallError("socketpair", err)
	}
	near, nearErr := adoptSocket(fds[0])
	far, farErr := adoptSocket(fds[1])
	switch {
	case nearErr == nil && farErr == nil:
		return near, far, nil
	case nearErr == nil:
		nearErr = near.Close()
	case farErr == nil:
		farErr = far.Close()
	}
	return nil, nil, errors.Join(nearErr, farErr)
}

func adoptSocket(fd int) (net.Conn, error) {
	f := os.NewFile(uintptr(fd), "probe responder")
	defer f.Close()
	return net.FileConn(f)
}

// responderHelloBytes bounds a ClientHello, which takes up to 17 times as much once parsed.
const responderHelloBytes = 16 << 10

func serveProbes(conn net.Conn) {
	defer panics.Recover(func(error) { _ = conn.Close() })
	buffered := bufio.NewReader(conn)
	conn = peekedConn{conn, buffered}
	if first, err := buffered.Peek(1); err == nil && first[0] == tlsHandshake {
		in := &io.LimitedReader{R: buffered, N: responderHelloBytes}
		conn = tls.Server(tunnel.WithReader(conn, in), &tls.Config{
			VerifyConnection: func(tls.ConnectionState) error {
				in.N = math.MaxInt64 // the hellos have arrived
				return nil
			},
			NextProtos:     []string{"h2", "http/1.1"},
			GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return selfSigned() },
		})
	}
	server := http.Server{
		Handler: panics.Handler(http.HandlerFunc(answerProbe)), Protocols: new(http.Protocols), ErrorLog: log.New(io.Discard, "", 0),
	}
	// Callers that only look like probes arrive here too.
	server.ReadTimeout, server.WriteTimeout, server.MaxHeaderBytes = responderTimeout, responderTimeout, responderHeaderBytes
	server.HTTP2 = &http.HTTP2Config{
		MaxConcurrentStreams: 1, MaxReadFrameSize: responderFrameBytes, WriteByteTimeout: responderTimeout,
		MaxReceiveBufferPerConnection: responderWindowBytes, MaxReceiveBufferPerStream: responderWindowBytes,
	}
	server.Protocols.SetHTTP1(true)
	server.Protocols.SetHTTP2(true)
	server.Protocols.SetUnencryptedHTTP2(true)
	_ = server.Serve(connqueue.Single(conn)) // returns at once; the connection is still served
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
