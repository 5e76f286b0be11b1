//go:build linux

package podstream

import (
	"context"
	"errors"
	"io"
	"math/bits"
	"net/netip"

	"golang.org/x/sys/unix"
	"gvisor.dev/gvisor/pkg/tcpip/header"

	carrierv1 "trivet/proto/trivet/carrier/v1"
)

const (
	// packetBuffer is the size in bytes of the queue in which a pod's packets wait until they are
	// counted. It holds a few thousand. In a pod that exceeds it, the count would be of other requests anyway.
	packetBuffer = 4 << 20
	// maxHeaders is the size in bytes of IP and TCP headers with all their options.
	maxHeaders = header.IPv4MaximumHeaderSize + header.TCPHeaderMaximumSize
)

// serveRoundTrips counts from the headers of the pod's packets, so it works for any protocol, also inside TLS.
func serveRoundTrips(ctx context.Context, r podRequest) error {
	if !hasOwnNetwork(r.pod) {
		return errors.New("the pod shares the node's network")
	}
	ns, err := r.pod.Net.Open()
	if err != nil {
		return err
	}
	defer ns.Close()
	var fd int
	err = ns.Do(func() (err error) {
		const kind = unix.SOCK_DGRAM | unix.SOCK_NONBLOCK | unix.SOCK_CLOEXEC
		fd, err = unix.Socket(unix.AF_PACKET, kind, int(bits.ReverseBytes16(unix.ETH_P_ALL)))
		return err
	})
	if err != nil {
		return err
	}
	defer unix.Close(fd)
	_ = unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_RCVBUFFORCE, packetBuffer) // a smaller queue only overflows sooner
	r.stream.Accept()
	defer context.AfterFunc(ctx, func() { r.stream.Reset(nil) })()
	if _, err := io.Copy(io.Discard, r.stream); err != nil {
		return err
	}
	counts, err := countRoundTrips(fd)
	if err != nil {
		return err
	}
	return replyInfo(ctx, r, &carrierv1.PodRoundTrips{ByPort: counts})
}

// countRoundTrips reads the packets that are in the queue of a packet socket.
func countRoundTrips(fd int) (byPort map[uint32]uint32, _ error) {
	stats, err := unix.GetsockoptTpacketStats(fd, unix.SOL_PACKET, unix.PACKET_STATISTICS)
	if err != nil || stats.Drops > 0 {
		return nil, errors.Join(err, errors.New("the pod's packets could not all be counted"))
	}
	type connection struct {
		localPort uint16
		peer      netip.AddrPort
	}
	byPort, acks, packet := map[uint32]uint32{}, map[connection]uint32{}, make([]byte, maxHeaders)
	for range stats.Packets {
		size, from, err := unix.Recvfrom(fd, packet, unix.MSG_TRUNC)
		if err != nil {
			return nil, err
		}
		peer, segment := cutIPHeader(packet)
		link, _ := from.(*unix.SockaddrLinklayer)
		if segment == nil || link.Pkttype != unix.PACKET_OUTGOING || size <= len(packet)-len(segment)+int(segment.DataOffset()) {
			continue // it is not data that the pod sends
		}
		// The acknowledgement number changes exactly when the pod has received data.
		c := connection{segment.SourcePort(), netip.AddrPortFrom(peer, segment.DestinationPort())}
		if ack, known := acks[c]; !known || ack != segment.AckNumber() {
			byPort[uint32(c.peer.Port())]++
		}
		acks[c] = segment.AckNumber()
	}
	return byPort, nil
}

// cutIPHeader returns the destination and the TCP header in the first maxHeaders bytes of a packet, or
// nil if it has none.
func cutIPHeader(packet []byte) (to netip.Addr, _ header.TCP) {
	var ip header.Network = header.IPv6(packet)
	size := header.IPv6MinimumSize
	switch header.IPVersion(packet) {
	case header.IPv6Version:
	case header.IPv4Version:
		ip, size = header.IPv4(packet), int(header.IPv4(packet).HeaderLength())
	default:
		return to, nil
	}
	if ip.TransportProtocol() != header.TCPProtocolNumber {
		return to, nil
	}
	to = ip.DestinationAddress()
	return to, packet[size:]
}
