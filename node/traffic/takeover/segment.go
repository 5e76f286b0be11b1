//go:build linux

package takeover

import (
	"encoding/binary"
	"slices"

	"golang.org/x/sys/unix"

	"trivet/node/traffic/udp"
)

// The bits of recordHeader.Flags.
const (
	// flagFirst marks a segment that continues the caller's bytes, and starts like a request.
	flagFirst = 1 << iota
	flagHeld
	flagSample
	// flagAnswered is set with flagFirst if the caller has acknowledged something since it last sent data.
	flagAnswered
)

// ownMark is OWN_MARK of filter.bpf.c.
const ownMark = 0x7472

// recordHeader is the start of struct record of filter.bpf.c.
type recordHeader struct {
	Cookie           uint64
	Flags, Seq, Size uint32
	IP               [40]byte
	TCP              [20]byte
}

// A segment is a copy of a caller's segment, or of a piece of it.
type segment struct {
	recordHeader
	data []byte
}

func (s *segment) has(flags uint32) bool { return s.Flags&flags == flags }

// forge returns a segment of the same connection that passes the filter even during a hold.
func (s *segment) forge(seq, ack uint32, window uint16, data []byte) *segment {
	own := &segment{s.recordHeader, data}
	own.Seq, own.TCP[13] = seq, 0
	binary.BigEndian.PutUint32(own.TCP[8:], ack)
	binary.BigEndian.PutUint16(own.TCP[14:], window)
	binary.BigEndian.PutUint16(own.TCP[18:], ownMark)
	return own
}

// send sends s through the loopback device, as its caller would after a timeout. It takes raw
// sockets by family. TCP puts it in order and discards duplicates, and if it is lost, the caller
// still retransmits.
func (s *segment) send(raw map[int]Socket) {
	const fin, push, ack, hopLimit = 0x01, 0x08, 0x10, 64
	tcp := s.TCP
	binary.BigEndian.PutUint32(tcp[4:], s.Seq)
	tcp[12], tcp[13] = byte(len(tcp)/4<<4), ack|push // without options
	if isLast := int(s.Size) == len(s.data); isLast {
		tcp[13] |= s.TCP[13] & fin
	}
	clear(tcp[16:18])

	// Of the IP header, only the addresses are kept. For IPv4, the kernel adds length and checksum.
	from, to := s.IP[12:16], s.IP[16:20]
	ip := []byte{0: 0x45, 8: hopLimit, 9: unix.IPPROTO_TCP, 11: 0}
	family, dst := unix.AF_INET, unix.Sockaddr(&unix.SockaddrInet4{Addr: [4]byte(to)})
	if s.IP[0]>>4 == 6 {
		from, to = s.IP[8:24], s.IP[24:40]
		ip = []byte{0: 0x60, 6: unix.IPPROTO_TCP, 7: hopLimit}
		binary.BigEndian.PutUint16(ip[4:], uint16(len(tcp)+len(s.data)))
		family, dst = unix.AF_INET6, &unix.SockaddrInet6{Addr: [16]byte(to)}
	}
	binary.BigEndian.PutUint16(tcp[16:], udp.Checksum(unix.IPPROTO_TCP, from, to, tcp[:], s.data))
	if fd, ok := raw[family]; ok {
		_ = unix.Sendto(int(fd), slices.Concat(ip, from, to, tcp[:], s.data), unix.MSG_DONTWAIT, dst)
	}
}
