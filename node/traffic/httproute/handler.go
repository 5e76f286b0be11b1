package httproute

import (
	"io"
	"log"
	"net"
	"net/http"

	"trivet/internal/rpc/connqueue"
	"trivet/internal/runtime/panics"
	"trivet/tunnel"
)

// DialHandler returns a connection for [Router.Dial] on which h serves HTTP/1 and HTTP/2, until
// the connection is closed.
func DialHandler(h http.Handler) net.Conn {
	near, far := tunnel.Pipe()
	server := &http.Server{Handler: panics.Handler(h), Protocols: new(http.Protocols), ErrorLog: log.New(io.Discard, "", 0)}
	server.Protocols.SetHTTP1(true)
	server.Protocols.SetUnencryptedHTTP2(true)
	_ = server.Serve(connqueue.Single(far)) // returns at once and leaves the connection running
	return near
}
