package hostile

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math"
	"net"
	"time"

	"google.golang.org/protobuf/proto"

	"trivet/internal/auth/ticket"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/proto/trivet/carrier/v1/carriersvc"
	"trivet/tunnel/carrier"
	"trivet/tunnel/flow"
)

// Kinds of frame in package flow.
const (
	flowPing   = 1
	flowOpen   = 5
	flowData   = 8
	flowCredit = 9
	flowReset  = 12
)

func appendFlowFrame(b []byte, kind uint32, stream int, body []byte) []byte {
	b = binary.BigEndian.AppendUint32(b, kind<<24|uint32(len(body)))
	return append(binary.BigEndian.AppendUint64(b, uint64(stream)), body...)
}

// OnCarrier attacks a node as a user with a grant. The address is that of the node's port for
// direct carriers, or [Caller.Server] for its relay. The attacker never reads or acknowledges.
var OnCarrier = []Attack{
	{Name: "many carriers", Count: manyConnections, Holds: true, run: (*raid).openManyCarriers},
	carrierFlood("pings", manyFrames, false, func(b, _ []byte, _ int) []byte { return appendFlowFrame(b, flowPing, 0, nil) }),
	carrierFlood("streams that are reset at once", 1000, false, func(b, open []byte, i int) []byte {
		return appendFlowFrame(appendFlowFrame(b, flowOpen, 2*i+1, open), flowReset, 2*i+1, nil)
	}),
	carrierFlood("invalid streams", manyFrames, false, func(b, _ []byte, i int) []byte {
		return appendFlowFrame(b, flowOpen, 2*i+1, []byte("garbage"))
	}),
	carrierFlood("unread streams", 300, true, func(b, open []byte, i int) []byte {
		request := fmt.Appendf(nil, "POST / HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n%s", len(paddings[1]), paddings[1])
		b = appendFlowFrame(appendFlowFrame(b, flowOpen, 2*i+1, open), flowData, 2*i+1, request)
		return appendFlowFrame(b, flowCredit, 2*i+1, binary.BigEndian.AppendUint32(nil, 1<<20))
	}),
	carrierFlood("data beyond the window", 200, true, func(b, open []byte, i int) []byte {
		if i == 0 {
			b = appendFlowFrame(b, flowOpen, 1, open)
		}
		return appendFlowFrame(b, flowData, 1, make([]byte, flow.MaxBody))
	}),
	carrierFlood("one byte in each frame", manyFrames, false, func(b, open []byte, i int) []byte {
		if i == 0 {
			b = appendFlowFrame(b, flowOpen, 1, open)
		}
		return appendFlowFrame(b, flowData, 1, []byte("x"))
	}),
}

// carrierFlood returns an attack whose frames write appends. open requests the caller's port.
func carrierFlood(name string, count int, holds bool, write func(batch, open []byte, i int) []byte) Attack {
	return Attack{Name: name, Count: count, Holds: holds, run: func(r *raid, ctx context.Context) error {
		peer, open, err := r.getTickets(ctx)
		if err != nil {
			return err
		}
		c, err := r.openCarrier(ctx, peer)
		if err != nil {
			return err
		}
		return r.flood(ctx, c, func(batch []byte, i int) []byte { return write(batch, open, i) })
	}}
}

// openManyCarriers leaves each carrier in the middle of the largest frame.
func (r *raid) openManyCarriers(ctx context.Context) error {
	peer, open, err := r.getTickets(ctx)
	if err != nil {
		return err
	}
	frames := appendFlowFrame(appendFlowFrame(nil, flowOpen, 1, open), flowData, 1, make([]byte, flow.MaxBody))
	return r.repeat(ctx, func(int) error {
		c, err := r.openCarrier(ctx, peer)
		if err != nil {
			return err
		}
		return r.send(c, frames[:len(frames)-1])
	})
}

// getTickets returns the way to the node, and the metadata of a stream to the caller's port.
func (r *raid) getTickets(ctx context.Context) (*carrierv1.Peer, []byte, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var grants carrierv1.WatchPodGrantsResponse
	var tickets carrierv1.GetRelayTicketsResponse
	c, workload := r.newChannel(ctx, r.Server), &carrierv1.Workload{Namespace: r.Namespace, Name: r.Workload}
	err := errors.Join(
		c.call(ctx, patience, carriersvc.Carriers_WatchPodGrants_FullMethodName, &carrierv1.WatchPodGrantsRequest{Workload: workload, Ports: []string{r.Port}}, &grants),
		c.call(ctx, patience, carriersvc.Carriers_GetRelayTickets_FullMethodName,
			&carrierv1.GetRelayTicketsRequest{Service: carrierv1.Service_SERVICE_TUNNEL, Nodes: []string{r.Node}, Workload: workload}, &tickets))
	if err != nil {
		return nil, nil, err
	}
	for _, pod := range grants.GetPods() {
		if pod.GetNode() == r.Node && len(tickets.GetNodes()) > 0 {
			open, err := proto.Marshal(&carrierv1.Open{Target: &carrierv1.Open_PodPort{PodPort: &carrierv1.PodPort{Grant: pod.GetGrant(), Port: pod.GetPorts()[r.Port]}}})
			return tickets.GetNodes()[0], open, err
		}
	}
	return nil, nil, fmt.Errorf("no grant for a pod on %s: %v", r.Node, grants.GetProblem())
}

func (r *raid) openCarrierTLS(ctx context.Context) (net.Conn, error) {
	c, err := r.openTCP(ctx)
	if err != nil {
		return nil, err
	}
	return handshake(ctx, c, r.tlsConfig(carrier.ALPN))
}

// openCarrier returns a connection on which the node has welcomed a new session.
func (r *raid) openCarrier(ctx context.Context, peer *carrierv1.Peer) (net.Conn, error) {
	c, err := r.openTCP(ctx)
	if err != nil {
		return nil, err
	}
	_ = c.SetReadDeadline(time.Now().Add(patience)) // the read would fail too
	if r.address == r.Server {
		if _, err := ticket.Join(ctx, c, peer.GetTicket()); err != nil {
			return nil, err
		}
	}
	c, err = handshake(ctx, c, r.tlsConfig(carrier.ALPN))
	if err != nil {
		return nil, err
	}
	hello, err := proto.Marshal(&carrierv1.Hello{Grant: peer.GetGrant(), SessionId: []byte(rand.Text()[:16]), Generation: 1, MaxStreams: math.MaxUint32})
	if err != nil {
		return nil, err
	}
	if _, err := c.Write(append(binary.BigEndian.AppendUint16(nil, uint16(len(hello))), hello...)); err != nil {
		return nil, err
	}
	var size uint16
	if err := binary.Read(c, binary.BigEndian, &size); err != nil {
		return nil, err
	}
	var welcome carrierv1.Welcome
	data := make([]byte, size)
	if _, err := io.ReadFull(c, data); err != nil {
		return nil, err
	}
	if err := proto.Unmarshal(data, &welcome); err != nil || welcome.GetError() != nil {
		return nil, errors.Join(err, fmt.Errorf("the node refused the carrier: %s", welcome.GetError().GetMessage()))
	}
	return c, nil
}
