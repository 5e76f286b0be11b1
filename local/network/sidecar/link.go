package sidecar

import (
	"bufio"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"sync"

	"gvisor.dev/gvisor/pkg/buffer"
	"gvisor.dev/gvisor/pkg/tcpip/header"
	"gvisor.dev/gvisor/pkg/tcpip/link/channel"
	"gvisor.dev/gvisor/pkg/tcpip/stack"

	"trivet/local/network/netstack"
)

// A frame is a type in one byte, a length in three, and a payload. Numbers are little-endian,
// and paths end with a zero byte.
//
// The helper answers requests in order, each with any frameData and then one frameDone. It
// begins with a frameDone whose result is the index of its TUN device.
const (
	framePacket = iota // an IP packet, in either direction
	frameData          // a part of a response
	frameDone          // a result in 4 bytes; a negative one is an errno
	frameRoute         // a request for NETLINK_ROUTE
	frameDiag          // a request for NETLINK_SOCK_DIAG
	frameWrite         // a mode and an offset in 4 bytes each, a path, and the data with which the file then ends
	frameRename        // two paths
	frameMkdir         // a path
	frameRemove        // the path of a file or an empty directory
)

const (
	maxPayload = 128 << 10
	// streamBuffer is the size of the reads and writes of a busy link.
	streamBuffer = 256 << 10
	// packetQueue is the number of packets that wait for the engine. More are dropped, and
	// TCP sends them again.
	packetQueue = 1024
	// maxResponse holds a list of about 100,000 sockets.
	maxResponse = 16 << 20
)

var (
	le = binary.LittleEndian

	errEnded    = errors.New("the sidecar has ended")
	errProtocol = errors.New("unexpected output of the sidecar")
)

// A link carries packets and requests over the helper's standard streams.
type link struct {
	packets *channel.Endpoint
	// greeting receives the helper's first response.
	greeting chan response
	// ended is closed when receive returns.
	ended chan struct{}

	writeMu sync.Mutex
	w       *bufio.Writer // guarded by writeMu

	mu      sync.Mutex
	waiting []chan response // guarded by mu; in the order of the requests
}

type response struct {
	data   []byte
	result int32
}

// newLink returns a link that works while send and receive run.
func newLink(w io.Writer) *link {
	l := &link{
		packets: channel.New(packetQueue, netstack.MTU, ""), greeting: make(chan response, 1), ended: make(chan struct{}),
		w: bufio.NewWriterSize(w, streamBuffer),
	}
	l.packets.LinkEPCapabilities = stack.CapabilityRXChecksumOffload
	l.waiting = []chan response{l.greeting}
	return l
}

// redirect replaces the writer of a link that has not written anything.
func (l *link) redirect(w io.Writer) {
	l.writeMu.Lock()
	defer l.writeMu.Unlock()
	l.w.Reset(w)
}

// writeLocked buffers a frame. The next Flush reports any error.
func (l *link) writeLocked(kind byte, parts ...[]byte) {
	size := 0
	for _, part := range parts {
		size += len(part)
	}
	_, _ = l.w.Write(le.AppendUint32(l.w.AvailableBuffer(), uint32(size)<<8|uint32(kind)))
	for _, part := range parts {
		_, _ = l.w.Write(part)
	}
}

// send passes the stack's packets to the helper until ctx is done.
func (l *link) send(ctx context.Context) {
	for p := l.packets.ReadContext(ctx); p != nil; p = l.packets.ReadContext(ctx) {
		l.writeMu.Lock()
		l.writeLocked(framePacket, p.AsSlices()...)
		p.DecRef()
		if l.packets.NumQueued() == 0 {
			_ = l.w.Flush() // receive notices that the helper is gone
		}
		l.writeMu.Unlock()
	}
}

// receive handles the helper's output until it ends. It never waits for the helper's input,
// so the helper may block in a write.
func (l *link) receive(output io.Reader) error {
	defer close(l.ended)
	r := bufio.NewReaderSize(output, streamBuffer)
	var data []byte
	for {
		kind, payload, err := readFrame(r)
		switch {
		case err != nil:
			return err
		case kind == framePacket:
			l.inject(payload)
		case kind == frameData && len(data) < maxResponse:
			data = append(data, payload...)
		case kind == frameDone && len(payload) == 4 && l.deliver(response{data, int32(le.Uint32(payload))}):
			data = nil
		default:
			return errProtocol
		}
	}
}

// readFrame returns a payload that is valid until the next call.
func readFrame(r *bufio.Reader) (kind byte, payload []byte, err error) {
	head, err := r.Peek(4)
	if err != nil {
		return 0, nil, err
	}
	size := int(le.Uint32(head) >> 8)
	if size > maxPayload {
		return 0, nil, errProtocol
	}
	frame, err := r.Peek(4 + size)
	if err != nil {
		return 0, nil, err
	}
	_, err = r.Discard(len(frame))
	return frame[0], frame[4:], err
}

func (l *link) inject(packet []byte) {
	protocol := header.IPv4ProtocolNumber
	if header.IPVersion(packet) == header.IPv6Version {
		protocol = header.IPv6ProtocolNumber
	}
	p := stack.NewPacketBuffer(stack.PacketBufferOptions{Payload: buffer.MakeWithData(packet)})
	l.packets.InjectInbound(protocol, p)
	p.DecRef()
}

// deliver reports whether a request was waiting for r.
func (l *link) deliver(r response) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.waiting) == 0 {
		return false
	}
	l.waiting[0] <- r
	l.waiting = l.waiting[1:]
	return true
}

// call makes one request for each payload, in one round trip, and returns their data or the
// first error.
func (l *link) call(ctx context.Context, kind byte, payloads ...[]byte) (data [][]byte, failure error) {
	responses := make(chan response, len(payloads))
	l.writeMu.Lock()
	for _, payload := range payloads {
		l.mu.Lock()
		l.waiting = append(l.waiting, responses)
		l.mu.Unlock()
		l.writeLocked(kind, payload)
	}
	err := l.w.Flush()
	l.writeMu.Unlock()
	if err != nil {
		return nil, fmt.Errorf("%w: %w", errEnded, err)
	}
	for range payloads {
		r, err := l.await(ctx, responses)
		data, failure = append(data, r.data), cmp.Or(failure, err)
	}
	return data, failure
}

func (l *link) await(ctx context.Context, responses <-chan response) (response, error) {
	select {
	case r := <-responses:
		if r.result < 0 {
			return r, netstack.Errno(-r.result)
		}
		return r, nil
	case <-l.ended:
		return response{}, errEnded
	case <-ctx.Done():
		return response{}, context.Cause(ctx)
	}
}
