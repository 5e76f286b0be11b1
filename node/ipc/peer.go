//go:build linux

package ipc

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"trivet/internal/sys/sockutil"
	"trivet/internal/timing/retry"
)

const (
	// socketDir, in the state directory, holds the sockets of [Listen]. Its mode keeps
	// other users out.
	socketDir = "sockets"
	// staleSocketAge protects a socket that is bound but not yet listening from removal.
	staleSocketAge = time.Minute
	// acceptRetryDelay is the pause after an accept error, such as a lack of descriptors.
	acceptRetryDelay = 100 * time.Millisecond
)

// A Peer is a connection between two processes that share a state directory, possibly
// from different containers. One goroutine may send while another receives.
type Peer struct{ conn *conn }

// A Listener accepts the connections of [Dial].
type Listener struct{ ln *net.UnixListener }

// Listen creates the named socket in a state directory, replacing any other of that
// name. The caller must call Serve.
func Listen(stateDir, name string) (*Listener, error) {
	l, path := new(Listener), filepath.Join(stateDir, socketDir, name)
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return nil, err
	}
	_ = os.Remove(path) // bind reports a file that remains
	err := withSocketAddr(stateDir, name, func(addr *net.UnixAddr) (err error) {
		l.ln, err = net.ListenUnix(addr.Net, addr)
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("listen on %s: %w", path, err)
	}
	l.ln.SetUnlinkOnClose(false) // the name may be another listener's by then
	return l, nil
}

// RemoveStaleSockets deletes the closed sockets whose names start with prefix.
func RemoveStaleSockets(stateDir, prefix string) {
	entries, _ := os.ReadDir(filepath.Join(stateDir, socketDir))
	for _, e := range entries {
		if info, err := e.Info(); err != nil || !strings.HasPrefix(e.Name(), prefix) || time.Since(info.ModTime()) < staleSocketAge {
			continue
		}
		if p, err := Dial(stateDir, e.Name()); err == nil {
			_ = p.Close()
		} else if errors.Is(err, syscall.ECONNREFUSED) {
			_ = os.Remove(filepath.Join(stateDir, socketDir, e.Name()))
		}
	}
}

// withSocketAddr calls f with an address that fits the kernel's limit of 108 bytes,
// however long stateDir is.
func withSocketAddr(stateDir, name string, f func(*net.UnixAddr) error) error {
	if name != filepath.Base(name) {
		return fmt.Errorf("invalid socket name %q", name)
	}
	dir, err := os.Open(filepath.Join(stateDir, socketDir))
	if err != nil {
		return err
	}
	defer dir.Close()
	return f(&net.UnixAddr{Net: "unixpacket", Name: fmt.Sprintf("/proc/self/fd/%d/%s", dir.Fd(), name)})
}

// Serve calls handle for one connection at a time and closes it afterwards. When ctx
// is done, Serve closes the listener and returns.
func (l *Listener) Serve(ctx context.Context, handle func(*Peer)) {
	defer l.ln.Close()
	defer context.AfterFunc(ctx, func() { _ = l.ln.SetDeadline(time.Now()) })()
	for ctx.Err() == nil {
		c, err := l.ln.AcceptUnix()
		if err != nil {
			_ = retry.Sleep(ctx, acceptRetryDelay)
			continue
		}
		handle(&Peer{wrapConn(c)})
		_ = c.Close()
	}
}

// Dial connects to the named socket in a state directory. It does not block.
func Dial(stateDir, name string) (p *Peer, err error) {
	err = withSocketAddr(stateDir, name, func(addr *net.UnixAddr) error {
		c, err := net.DialUnix(addr.Net, nil, addr)
		if err == nil {
			p = &Peer{wrapConn(c)}
		}
		return err
	})
	return p, err
}

// Send sends v as at most 128 KiB of JSON, with any number of files, which it does not
// close. If ctx is done first, the connection is closed.
func (p *Peer) Send(ctx context.Context, v any, files ...*os.File) error {
	defer context.AfterFunc(ctx, func() { _ = p.Close() })()
	body, err := json.Marshal(v)
	if err != nil {
		return err
	}
	for ; len(files) > MaxFiles; files = files[MaxFiles:] {
		if err := p.conn.write(&message{Kind: kindPeer}, files[:MaxFiles]); err != nil {
			return err
		}
	}
	return p.conn.write(&message{Kind: kindPeer, Body: body}, files)
}

// Receive decodes the next value into v and returns its files, which the caller must
// close. If ctx is done first, the connection is closed.
func (p *Peer) Receive(ctx context.Context, v any) ([]*os.File, error) {
	defer context.AfterFunc(ctx, func() { _ = p.Close() })()
	var all []*os.File
	for {
		m, files, err := p.conn.read()
		all = append(all, files...)
		if err == nil && m.Body == nil {
			continue
		}
		if err == nil {
			err = json.Unmarshal(m.Body, v)
		}
		if err != nil {
			sockutil.CloseFiles(all)
			return nil, err
		}
		return all, nil
	}
}

// Close closes the connection.
func (p *Peer) Close() error { return p.conn.close() }
