//go:build linux

package forward

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"net/netip"
	"slices"
	"time"

	"trivet/internal/runtime/panics"
	"trivet/node/nodehealth"
	"trivet/node/traffic/steal"
	"trivet/node/traffic/takeover"
	"trivet/tunnel"
)

// splicedContent is what is known about the bytes of a connection that goes to the application whole.
type splicedContent int

const (
	contentUnread  splicedContent = iota // it may be HTTP
	contentNotHTTP                       // no filter can match it
)

// forwardToApp proxies the connection to its original destination.
func (c *connection) forwardToApp(ctx context.Context, cause reason) (outcome, reason) {
	if c.protocol == steal.UDP {
		return c.forwardFlowToApp(ctx, cause)
	}
	c.forwarder.noteBystander()
	if c.leg == nil {
		c.pod.spliced.Store(c, contentUnread)
		defer c.pod.spliced.Delete(c)
	}
	app, err := c.pod.dialApp(ctx, c.dst, c.source(), c.socket)
	c.place.release()
	c.releasePod()
	if err != nil {
		// A direct connection would have been refused too.
		tunnel.Reset(c.conn)
		if ctx.Err() != nil {
			return outcomeReset, reasonStopping
		}
		return outcomeReset, reasonAppUnreachable
	}
	tunnel.Splice(ctx, c.withReplay(), app)
	return outcomeApp, cause
}

// withReplay returns the connection with c.replay before its input.
func (c *connection) withReplay() net.Conn {
	if len(c.replay) == 0 || len(c.replay[0]) == 0 {
		return c.conn
	}
	// A MultiReader frees the data once it has been read.
	in := io.MultiReader(bytes.NewReader(c.replay[0]), c.conn)
	c.replay = nil
	return tunnel.WithReader(c.conn, in)
}

// dialApp connects to the application on behalf of source, for as long as the connection from there
// lasts; see [steal.DialQueue]. The calling goroutine must hold a reference.
func (p *Pod) dialApp(ctx context.Context, dst, source netip.AddrPort, caller net.Conn) (net.Conn, error) {
	app, err := p.Dials.Dial(ctx, dst.Port(), caller, func(ctx context.Context) (steal.App, error) {
		app, err := p.Backend.DialApp(ctx, dst, source)
		if errors.Is(err, steal.ErrNoPort) {
			p.health.NoteLimit(nodehealth.SourcePorts) // callers need no port of the pod to reach the application directly
		}
		return app, err
	})
	p.Admission.noteDial(dst.Port())
	if err != nil {
		p.Logger.Debug("failed to dial application", "address", dst, "err", err)
		return nil, err
	}
	if app.SourceErr != nil && !p.mayLoseSource(app.SourceErr, dst, source, caller) {
		tunnel.Reset(app.Conn) // before the application can grant this caller what it grants the pod
		return nil, app.SourceErr
	}
	tunnel.LimitUnsent(app.Conn)
	return app.Conn, nil
}

// DialBypass connects to the application at dst from that same address. The connection is never stolen.
func (p *Pod) DialBypass(ctx context.Context, dst netip.AddrPort) (net.Conn, error) {
	if !p.Acquire() {
		return nil, errAgentStopped
	}
	defer p.Release()
	if route, _, _ := p.Routes.Lookup(Port{dst.Port(), steal.TCP}); route != nil && route.isReplacing() {
		return nil, errors.New("an intercept has paused its container") // which would accept, and never answer
	}
	return p.dialApp(ctx, dst, dst, nil)
}

// SplicedConns lists the connections that the forwarder passes to the application whole, for
// example under a wiretap, although one of the rules of a port would want them.
func (p *Pod) SplicedConns(rules ...Rule) []steal.ExistingConn {
	takesPort := slices.ContainsFunc(rules, func(r Rule) bool { return !r.SharesPort() })
	hasFilter := slices.ContainsFunc(rules, Rule.ReadsRequests)
	var conns []steal.ExistingConn
	for key, content := range p.spliced.Range {
		c := key.(*connection)
		wanted := takesPort || (hasFilter && content != contentNotHTTP)
		if tcp, ok := c.socket.(*net.TCPConn); ok && wanted && c.port() == rules[0].Port {
			conns = append(conns, steal.DescribeConn(tcp, c.dst))
		}
	}
	return conns
}

// Adopt moves the connection of a held request away from the application, and serves it like a stolen
// one. If the node is overloaded, it returns takeover.ErrBusy, and the connection stays where it is.
func (f *Forwarder) Adopt(ctx context.Context, pod *Pod, conn steal.ExistingConn, hold *takeover.Hold) error {
	return f.adopt(ctx, pod, conn, hold, func(moved net.Conn) net.Conn { return moved })
}

// Dismiss is like Adopt, and gives the held request "Connection: close". The application then ends the
// connection after its response, as in a graceful restart.
func (f *Forwarder) Dismiss(ctx context.Context, pod *Pod, conn steal.ExistingConn, hold *takeover.Hold) error {
	return f.adopt(ctx, pod, conn, hold, func(moved net.Conn) net.Conn { return tunnel.WithReader(moved, hold.MarkLast(moved)) })
}

func (f *Forwarder) adopt(ctx context.Context, pod *Pod, conn steal.ExistingConn, hold *takeover.Hold, wrap func(net.Conn) net.Conn) error {
	if f.cfg.Health.Measure().Refusal != nil {
		return takeover.ErrBusy
	}
	if !pod.Acquire() {
		return errAgentStopped
	}
	in := inbound{protocol: steal.TCP, dst: conn.To, pod: pod}
	dial := func(ctx context.Context) (net.Conn, error) { return pod.dialApp(ctx, conn.To, conn.From, nil) }
	err := panics.Try(func() (err error) {
		if err := hold.Drain(ctx, takeover.Server{Dup: conn.Dup, Reset: conn.Reset, Dial: dial}); err != nil {
			return err
		}
		pod.Admission.lendListener(func() { in.conn, err = hold.Move(pod.Backend.Listener()) })
		return err
	})
	if err != nil {
		pod.Release()
		return err
	}
	in.accepted = time.Now()
	tunnel.LimitUnsent(in.conn)
	in.conn = wrap(in.conn)
	f.enqueue(in)
	return nil
}
