package relayclient

import (
	"net"
	"sync"
)

// Listener makes a net.Listener of what relays have joined: its Serve is that of a
// Config.
type Listener struct {
	conns chan net.Conn
	done  chan struct{}
	once  sync.Once
}

// NewListener makes one whose connections wait until they are accepted.
func NewListener() *Listener {
	return &Listener{conns: make(chan net.Conn), done: make(chan struct{})}
}

// Serve hands a connection to Accept. It waits for that, so that no more are joined than
// are accepted.
func (l *Listener) Serve(conn net.Conn, _ string) {
	select {
	case l.conns <- conn:
	case <-l.done:
		conn.Close()
	}
}

// Accept implements net.Listener.
func (l *Listener) Accept() (net.Conn, error) {
	select {
	case conn := <-l.conns:
		return conn, nil
	case <-l.done:
		return nil, net.ErrClosed
	}
}

// Close implements net.Listener. Connections that were accepted go on.
func (l *Listener) Close() error {
	l.once.Do(func() { close(l.done) })
	return nil
}

// Addr implements net.Listener. There is no address: a relay's belongs to others.
func (l *Listener) Addr() net.Addr { return relayed{} }

type relayed struct{}

func (relayed) Network() string { return "relay" }
func (relayed) String() string  { return "relay" }
