package network

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math"
	"net"
	"sync"
	"time"

	"trivet/internal/sys/sockutil"
	"trivet/tunnel"
)

// flowQueue is the number of datagrams that a flow holds while it dials or is blocked.
// More are dropped with a warning.
const flowQueue = 256

// A DialFunc connects to a fixed destination.
type DialFunc func(context.Context) (net.Conn, error)

// ServePackets forwards the datagrams of each sender over a connection from dial, and
// returns the replies, until pc is closed.
func (g *Group) ServePackets(pc net.PacketConn, dial DialFunc) {
	var flows sync.Map // queues by sender
	buf := make([]byte, math.MaxUint16)
	for {
		n, from, err := pc.ReadFrom(buf)
		if err != nil {
			return
		}
		value, _ := flows.Load(from.String())
		queue, ok := value.(chan []byte)
		if !ok {
			queue = make(chan []byte, flowQueue)
			flows.Store(from.String(), queue)
			if !g.Go(func(ctx context.Context) {
				defer flows.Delete(from.String())
				g.runFlow(ctx, dial, queue, func(p []byte) { _, _ = pc.WriteTo(p, from) })
			}) {
				flows.Delete(from.String())
			}
		}
		select {
		case queue <- bytes.Clone(buf[:n]):
		default:
			g.warn(fmt.Errorf("dropped UDP datagrams for %s: the destination is too slow", pc.LocalAddr()))
		}
	}
}

// ForwardDatagrams forwards a connected UDP socket until it is idle, and closes it. Call
// it from a goroutine of the group.
func (g *Group) ForwardDatagrams(local net.Conn, dial DialFunc) {
	ctx, cancel := context.WithCancel(g.ctx)
	queue := make(chan []byte, 1) // the socket has a buffer
	var reader sync.WaitGroup
	reader.Go(func() {
		readDatagrams(local, func(p []byte) {
			select {
			case queue <- bytes.Clone(p):
			case <-ctx.Done():
			}
		})
	})
	g.runFlow(ctx, dial, queue, func(p []byte) { _, _ = local.Write(p) })
	cancel()
	_ = local.Close()
	reader.Wait()
}

// runFlow sends the datagrams in queue until the flow fails or is idle.
func (g *Group) runFlow(ctx context.Context, dial DialFunc, queue <-chan []byte, reply func([]byte)) {
	remote, err := dial(ctx)
	if err != nil {
		return
	}
	defer context.AfterFunc(ctx, func() { _ = remote.Close() })()
	idle, timeout := time.NewTimer(tunnel.IdleUDP), tunnel.IdleUDP
	replied, ended := make(chan struct{}, 1), make(chan struct{})
	go func() {
		defer close(ended)
		readDatagrams(remote, func(p []byte) {
			reply(p)
			select {
			case replied <- struct{}{}:
			default:
			}
		})
	}()
	defer func() { _ = remote.Close(); <-ended }()
	for draining, replies := g.running.Done(), replied; ; idle.Reset(timeout) {
		select {
		case p := <-queue:
			// A datagram that is too long is lost, but the flow goes on.
			if _, err := remote.Write(p); err != nil && !errors.Is(err, sockutil.ErrMessageTooLong) {
				return
			}
		case <-replies:
			// The reply restarts the idle timer.
		case <-draining:
			// From now on the timeout is short, and replies no longer extend it.
			draining, replies, timeout = nil, nil, 5*settleTime
		case <-idle.C:
			if len(queue) == 0 {
				return
			}
		case <-ended:
			return
		}
	}
}

func readDatagrams(conn net.Conn, handle func([]byte)) {
	buf := make([]byte, math.MaxUint16)
	for {
		n, err := conn.Read(buf)
		if err != nil {
			return
		}
		handle(buf[:n])
	}
}
