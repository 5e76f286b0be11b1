package sidecar

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"

	"github.com/miekg/dns"

	"trivet/internal/retry"
	"trivet/local/files"
	"trivet/local/network"
	"trivet/local/network/netstack"
	"trivet/tunnel"
)

// probePort is the port on which the helper's probe listens, and to which it connects.
const probePort = 7

// Check proves that the engine can do all that a session needs, without a cluster or an
// image of the user. A second container joins a sidecar and sends a file of a volume to an
// outside address. The data must come back through a listener on that container's loopback
// interface, and a published port.
func (e *Engine) Check(ctx context.Context) error {
	dir, err := os.MkdirTemp("", "trivet-check-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	name, file := NewName(), filepath.Join(dir, "file")
	if err := os.WriteFile(file, []byte(name), 0o600); err != nil {
		return err
	}
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	conns := network.NewGroup(func(error) {})
	defer conns.Close()
	s, err := e.Start(ctx, Config{
		Name: name, Hostname: name, Binds: []files.Bind{{Local: file, Real: "/etc/check"}},
		Network: netstack.Config{Dial: dialEcho(conns), Resolve: func(context.Context, string, uint16) *dns.Msg { return new(dns.Msg) }, Conns: conns, Warn: func(error) {}},
	})
	if err != nil {
		return err
	}
	defer s.Close()
	exited := make(chan struct{})
	go func() {
		defer close(exited)
		_, err := docker(ctx, nil, slices.Concat([]string{"run", "--platform", e.Platform}, s.RunFlags(), []string{e.image(), helperPath, "/etc/check"})...)
		fail(cmp.Or(err, errors.New("the container has exited")))
	}()
	got, err := s.readProbe(ctx, len(name))
	err = cmp.Or(context.Cause(ctx), err)
	fail(nil)
	<-exited
	s.EndContainers()
	if err == nil && string(got) != name {
		err = fmt.Errorf("received %q instead of %q", got, name)
	}
	return err
}

// dialEcho returns a Dial function whose connections return what they are sent.
func dialEcho(conns *network.Group) func(context.Context, string, netip.AddrPort) (net.Conn, error) {
	return func(context.Context, string, netip.AddrPort) (net.Conn, error) {
		near, far := tunnel.Pipe()
		conns.Go(func(ctx context.Context) {
			defer context.AfterFunc(ctx, func() { _ = far.Close() })()
			_, _ = io.Copy(far, far)
			_ = far.Close()
		})
		return near, nil
	}
}

// readProbe publishes the probe's port on a free one, and reads size bytes from it.
func (s *Sidecar) readProbe(ctx context.Context, size int) ([]byte, error) {
	local := Endpoint{"tcp", netip.AddrPortFrom(netstack.LoopbackIPv4, 0)}
	if err := s.Update(ctx, Change{Publish: []Port{{local, probePort}}}); err != nil {
		return nil, err
	}
	s.mu.Lock()
	address := s.proxies[local].socket.(net.Listener).Addr().String()
	s.mu.Unlock()
	for {
		if _, found := s.findListener("tcp", netip.AddrPortFrom(netstack.LoopbackIPv4, probePort)); found {
			break
		}
		if err := retry.Sleep(ctx, scanInterval); err != nil {
			return nil, err
		}
	}
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	data := make([]byte, size)
	_, err = io.ReadFull(conn, data)
	return data, err
}
