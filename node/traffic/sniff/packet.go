//go:build linux

package sniff

import (
	"math"
	"net/netip"
	"time"

	"golang.org/x/sys/unix"
	"gvisor.dev/gvisor/pkg/tcpip/checksum"
	"gvisor.dev/gvisor/pkg/tcpip/header"
	"gvisor.dev/gvisor/pkg/tcpip/seqnum"
)

// An endpoint is an address, with IPv4 in mapped form, and a port. It hashes faster than a netip.AddrPort.
type endpoint struct {
	addr [16]byte
	port uint16
}

// A packet is a TCP segment as it was captured.
type packet struct {
	from, to endpoint
	seq, ack seqnum.Value
	flags    header.TCPFlags
	data     []byte
	// cut is the number of bytes after data that did not fit in a block of the ring.
	cut int
	// needsCheck is set if the checksum is complete, and headerSum is then the sum of all but data.
	needsCheck bool
	headerSum  uint16
	loopback   bool
	time       time.Time
}

func (p *packet) has(flag header.TCPFlags) bool { return p.flags&flag != 0 }

// dataEnd returns the sequence number after the captured data.
func (p *packet) dataEnd() seqnum.Value { return p.seq.Add(seqnum.Size(len(p.data))) }

// end returns the sequence number after all of the data and the FIN.
func (p *packet) end() seqnum.Value {
	end := p.dataEnd().Add(seqnum.Size(p.cut))
	if p.has(header.TCPFlagFin) {
		end++
	}
	return end
}

// slice returns the data between two sequence numbers.
func (p *packet) slice(from, to seqnum.Value) []byte { return p.data[p.seq.Size(from):p.seq.Size(to)] }

func (p *packet) heldBytes() int { return len(p.data) + heldOverhead }

// isIntact reports whether the checksum gives the receiver no reason to discard p.
func (p *packet) isIntact() bool {
	return !p.needsCheck || checksum.Checksum(p.data, p.headerSum) == math.MaxUint16
}

// decode fills p from the first bytes of an IP packet of size bytes, and reports whether that is TCP.
func (p *packet) decode(b []byte, size int) bool {
	var offset, length int
	switch version := header.IPVersion(b); {
	case version == header.IPv4Version && len(b) >= header.IPv4MinimumSize:
		offset, length = p.decodeIPv4(b)
	case version == header.IPv6Version && len(b) >= header.IPv6MinimumSize+jumboSize:
		offset, length = p.decodeIPv6(b)
	}
	// A link may pad a short packet, and one above 64 KiB has no length of its own.
	if length > 0 {
		size = min(size, length)
	}
	b = b[:min(len(b), size)]
	if offset == 0 || len(b) < offset+header.TCPMinimumSize {
		return false
	}
	tcp := header.TCP(b[offset:])
	if n := int(tcp.DataOffset()); n < header.TCPMinimumSize || n > len(tcp) {
		return false
	}
	p.from.port, p.to.port, p.flags = tcp.SourcePort(), tcp.DestinationPort(), tcp.Flags()
	p.seq, p.ack = seqnum.Value(tcp.SequenceNumber()), seqnum.Value(tcp.AckNumber())
	p.data, p.cut = tcp.Payload(), size-len(b)
	p.sumHeaders(tcp, header.IPVersion(b) == header.IPv4Version)
	return true
}

// sumHeaders prepares [packet.isIntact]. A segment that is made or merged on this machine has only the sum of its
// pseudo-header, because the rest is left to a device.
func (p *packet) sumHeaders(tcp header.TCP, isIPv4 bool) {
	from, to := netip.AddrFrom16(p.from.addr), netip.AddrFrom16(p.to.addr)
	if isIPv4 {
		from, to = from.Unmap(), to.Unmap()
	}
	pseudoSum := header.PseudoHeaderChecksum(header.TCPProtocolNumber, from, to, uint16(len(tcp)))
	p.needsCheck = tcp.Checksum() != pseudoSum && p.cut == 0 && len(tcp) <= math.MaxUint16
	p.headerSum = checksum.Checksum(tcp[:tcp.DataOffset()], pseudoSum)
}

// decodeIPv4 returns the offset of the TCP header or 0, and the length of the packet or 0.
func (p *packet) decodeIPv4(ip header.IPv4) (offset, length int) {
	if ip.Protocol() != unix.IPPROTO_TCP || ip.FragmentOffset() != 0 {
		return 0, 0
	}
	p.from.addr, p.to.addr = [16]byte{10: 0xff, 11: 0xff}, [16]byte{10: 0xff, 11: 0xff}
	copy(p.from.addr[12:], ip.SourceAddressSlice())
	copy(p.to.addr[12:], ip.DestinationAddressSlice())
	return int(ip.HeaderLength()), int(ip.TotalLength())
}

// decodeIPv6 is like decodeIPv4.
func (p *packet) decodeIPv6(ip header.IPv6) (offset, length int) {
	next, offset := ip.NextHeader(), header.IPv6MinimumSize
	if next == unix.IPPROTO_HOPOPTS {
		next, offset = ip[offset], offset+jumboSize
	}
	if next != unix.IPPROTO_TCP {
		return 0, 0
	}
	copy(p.from.addr[:], ip.SourceAddressSlice())
	copy(p.to.addr[:], ip.DestinationAddressSlice())
	if ip.PayloadLength() == 0 {
		return offset, 0
	}
	return offset, header.IPv6MinimumSize + int(ip.PayloadLength())
}
