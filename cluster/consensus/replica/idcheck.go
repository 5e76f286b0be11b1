//go:build linux

package replica

import (
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
)

// idLen is the length of a server ID, a textual UUID.
const idLen = 36

// idCheckLayer ensures that Raft reaches the intended server. The dialer first
// sends the target's ID and its own, and any other server closes the connection.
// Otherwise a wiped server that returned at the same address would vote and
// acknowledge entries as its former self.
type idCheckLayer struct {
	raft.StreamLayer
	self raft.ServerID
	// fenced reports whether connections from a server are refused.
	fenced func(raft.ServerID) bool
	log    *slog.Logger
	// logged holds the senders whose refusal was logged, because they redial ten times a second.
	logged sync.Map
}

// Dial connects to an address from addressBook, "<id>@<host:port>".
func (a *idCheckLayer) Dial(address raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	id, target, ok := strings.Cut(string(address), "@")
	if !ok || len(id) != idLen {
		return nil, fmt.Errorf("dial %s: server is not in the Raft configuration", address)
	}
	conn, err := a.StreamLayer.Dial(raft.ServerAddress(target), timeout)
	if err != nil {
		return nil, err
	}
	err = errors.Join(conn.SetWriteDeadline(time.Now().Add(timeout)), writeAll(conn, id+string(a.self)), conn.SetWriteDeadline(time.Time{}))
	if err != nil {
		return nil, errors.Join(fmt.Errorf("send preamble to server %s at %s: %w", id, target, err), conn.Close())
	}
	return conn, nil
}

func writeAll(w io.Writer, s string) error {
	_, err := io.WriteString(w, s)
	return err
}

// Accept defers the ID check to the first Read so that a slow peer cannot block the
// accept loop.
func (a *idCheckLayer) Accept() (net.Conn, error) {
	conn, err := a.StreamLayer.Accept()
	if err != nil {
		return nil, err
	}
	return &idCheckConn{Conn: conn, layer: a}, nil
}

type idCheckConn struct {
	net.Conn
	layer *idCheckLayer
	once  sync.Once
	err   error
}

// Read returns the data that follows the IDs.
func (c *idCheckConn) Read(p []byte) (int, error) {
	c.once.Do(func() { c.err = c.check() })
	if c.err != nil {
		return 0, c.err
	}
	return c.Conn.Read(p)
}

func (c *idCheckConn) check() error {
	var ids [2 * idLen]byte
	if _, err := io.ReadFull(c.Conn, ids[:]); err != nil {
		return err
	}
	switch target, sender := raft.ServerID(ids[:idLen]), raft.ServerID(ids[idLen:]); {
	case target != c.layer.self:
		return c.refuse(sender, "another server is looking for a member that was at this address and has lost its data",
			"replace that member with `trivet admin server add ADDRESS --replaces "+string(target)+"`")
	case c.layer.fenced(sender):
		return c.refuse(sender, "a server that was removed by a recovery is still running", "it exits once this server has a leader")
	}
	return nil
}

// refuse closes the connection. It returns io.EOF, the only error that Raft does not log.
func (c *idCheckConn) refuse(sender raft.ServerID, reason, hint string) error {
	if _, repeated := c.layer.logged.LoadOrStore(sender, true); !repeated {
		c.layer.log.Warn(reason, "id", sender, "address", c.RemoteAddr().String(), "hint", hint)
	}
	_ = c.Close() // the sender learns nothing more either way
	return io.EOF
}

// addressBook resolves a server ID to "<id>@<host:port>".
type addressBook struct {
	raft atomic.Pointer[raft.Raft]
	// silent disables all outgoing Raft RPCs.
	silent atomic.Bool
	// moved maps a raft.ServerID to the address from SetAddress.
	moved sync.Map
	// fenced is the content of fencedFile.
	fenced []string
	halted func() *Halt
}

// SetSilent stops or resumes outgoing Raft RPCs, so that a removed server cannot disrupt the
// cluster with elections.
func (r *Replica) SetSilent(on bool) { r.book.silent.Store(on) }

// ServerAddr implements raft.ServerAddressProvider.
func (b *addressBook) ServerAddr(id raft.ServerID) (raft.ServerAddress, error) {
	if b.silent.Load() {
		return "", errors.New("this server was removed from the cluster")
	}
	if h := b.halted(); h.IsFork() {
		return "", h
	}
	r := b.raft.Load()
	if r == nil {
		return "", errors.New("the replica is starting")
	}
	for _, s := range r.GetConfiguration().Configuration().Servers {
		if s.ID == id {
			return raft.ServerAddress(string(id) + "@" + b.resolve(s)), nil
		}
	}
	return "", fmt.Errorf("server %s is not in the configuration", id)
}

// EncodePeer implements raft.Transport. It omits the ID prefix.
func (t transport) EncodePeer(_ raft.ServerID, address raft.ServerAddress) []byte {
	return []byte(address)
}
