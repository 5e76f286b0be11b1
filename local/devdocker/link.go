package devdocker

import (
	"io"
	"net"
	"time"

	"golang.org/x/crypto/ssh"
)

// The link speaks SSH, for its channels. Each has its own window, so a frozen server holds
// up no other connection. Neither side authenticates, because the pipes are private.
const (
	// callRequest carries the CLI's only request as JSON. The reply is JSON or an error message.
	callRequest = "call"
	// logRequest carries a logChunk from the container.
	logRequest = "log"
	// dialChannel is a TCP connection to the address in the channel's extra data.
	dialChannel = "dial"
)

// A logChunk continues the log file Name.
type logChunk struct {
	Name string
	Data []byte
}

// A streamConn makes a stream a net.Conn without addresses or deadlines.
type streamConn struct{ io.ReadWriteCloser }

func (streamConn) LocalAddr() net.Addr              { return new(net.UnixAddr) }
func (streamConn) RemoteAddr() net.Addr             { return new(net.UnixAddr) }
func (streamConn) SetDeadline(time.Time) error      { return nil }
func (streamConn) SetReadDeadline(time.Time) error  { return nil }
func (streamConn) SetWriteDeadline(time.Time) error { return nil }

func newPipeConn(r io.Reader, w io.WriteCloser) net.Conn {
	return streamConn{struct {
		io.Reader
		io.WriteCloser
	}{r, w}}
}

// A channelConn is a channel that can be half-closed like the connection that it carries.
type channelConn struct {
	streamConn
	channel ssh.Channel
}

// newChannelConn ignores the channel's requests, because neither side sends any.
func newChannelConn(ch ssh.Channel) net.Conn { return channelConn{streamConn{ch}, ch} }

func (c channelConn) CloseWrite() error { return c.channel.CloseWrite() }
