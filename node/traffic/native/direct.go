package native

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strconv"
	"time"

	"trivet/internal/retry"
)

// maxStrangers bounds the connections whose clients have yet to prove who they are.
const maxStrangers = 256

// Direct is where clients reach the node without a server between them.
type Direct struct {
	net.Listener
	// Address is that, as clients dial it.
	Address string
}

// NewDirect makes it of a listener, which it owns. advertise is how clients dial that; if
// it is empty they are told the address that this machine has towards the manager, whose
// address is HOST:PORT.
func NewDirect(ln net.Listener, advertise, manager string) (*Direct, error) {
	if advertise == "" {
		var err error
		if advertise, err = towards(manager, ln.Addr().(*net.TCPAddr)); err != nil {
			return nil, errors.Join(err, ln.Close())
		}
	}
	return &Direct{ln, advertise}, nil
}

// towards is where a listener is found by those who are where the manager is.
func towards(manager string, ln *net.TCPAddr) (string, error) {
	ip := ln.IP
	if ip.IsUnspecified() {
		conn, err := net.Dial("udp", manager) // sends nothing
		if err != nil {
			return "", fmt.Errorf("find this machine's address towards %s: %w", manager, err)
		}
		defer conn.Close()
		ip = conn.LocalAddr().(*net.UDPAddr).IP
	}
	return net.JoinHostPort(ip.String(), strconv.Itoa(ln.Port)), nil
}

// listen takes clients that come by themselves until ctx ends.
func (n *Native) listen(ctx context.Context, d *Direct) {
	defer context.AfterFunc(ctx, func() { d.Close() })()
	backoff := retry.Backoff{Min: retryMin, Max: retryMax}
	for {
		conn, err := d.Accept()
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err != nil { // no descriptors, mostly
			n.cfg.Logger.Warn("a client was not taken", "err", err)
			if backoff.Wait(ctx) != nil {
				return
			}
			continue
		}
		backoff.Reset()
		n.Take(conn)
	}
}

// Take serves a client that has come by itself, or that another process of the node was
// reached by. It never waits.
func (n *Native) Take(conn net.Conn) {
	select {
	case n.unknown <- struct{}{}:
	default:
		n.strangers.Add(1)
		conn.Close()
		return
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.closed {
		<-n.unknown
		conn.Close()
		return
	}
	n.carriers.Go(func() {
		began := time.Now()
		err := n.Accept(conn, func() { <-n.unknown })
		n.cfg.Logger.Debug("direct carrier ended", "client", conn.RemoteAddr(), "after", time.Since(began), "err", err)
	})
}
