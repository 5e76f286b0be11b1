//go:build linux

// Package sniff reads the kernel's copies of the TCP connections that arrive at one port of a
// network namespace. It sends nothing and holds up no packet: a [Capture] that falls behind,
// freezes or dies loses only its own copies.
//
// A packet socket on all interfaces fills a ring, and sequence numbers put its segments in order
// and remove duplicates. The kernel copies a segment before its receiver can acknowledge it. So
// an acknowledgment of bytes that the ring did not have proves a gap, which is reported at once,
// and a [Stream] never gets a reply before the bytes that caused it.
//
// The ring also has segments that the server's kernel goes on to discard. A caller's bytes are
// therefore delivered only once the server has acknowledged them, and its reset only if it has
// the exact sequence number. If two copies of some bytes differ, the one with the right checksum
// counts. If that does not decide, the bytes are a gap.
//
// The ring is gopacket's, but its assemblers are not used. They find a gap only after a timeout
// and cannot skip that of one connection, so a response would be read before its request. They
// would also link all of gopacket's decoders.
//
// A packet is copied before the namespace's own NAT, so a Capture on the host's network misses
// the connections that the host translates from a Service's address.
//
// Connections that the namespace makes to the same port of other hosts are left out, and so are
// those of sockets that have been given to [Hide].
package sniff

import (
	"net/netip"
	"time"
)

// A Direction is one half of a connection.
type Direction uint8

// Directions.
const (
	// Input is what the caller sends.
	Input Direction = iota
	// Output is what the server sends.
	Output
)

func (d Direction) reverse() Direction { return 1 - d }

// A Speaker is one end of a connection.
type Speaker uint8

// Speakers.
const (
	UnknownSpeaker Speaker = iota
	Caller
	// Server also counts as the last speaker while the caller has sent nothing.
	Server
)

// A Conn describes an inbound connection.
type Conn struct {
	// Caller and Server are the addresses in the packets, so a rule of the namespace may still
	// divert the connection to another port.
	Caller, Server netip.AddrPort
	// Loopback is set if the caller is in the same namespace.
	Loopback bool
	// Joined is set if the handshake was not seen, so that the bytes may begin anywhere.
	Joined bool
	// LastSpeaker has sent the last bytes of a joined connection that the Stream is not told about.
	LastSpeaker Speaker
	// Seq holds the first sequence number of each [Direction] that the Stream is told about.
	Seq [2]uint32
}

// A Segment holds the next bytes of one direction: the payload of a packet, without what has
// been delivered before.
type Segment struct {
	Direction Direction
	// Seq is the sequence number of Data[0].
	Seq uint32
	// Data is not empty, and is valid only during the call.
	Data []byte
	// Unacked is the number of bytes at the end of the other direction, as delivered so far, that
	// the sender had not received.
	Unacked int
	// Time is when the kernel copied the packet. It has no monotonic reading.
	Time time.Time
}

// A Stream receives the events of one connection.
type Stream interface {
	Data(Segment)
	// Gap says that the next n bytes of a direction were missed.
	Gap(d Direction, n int)
	// End says that the sender of d has finished or, if reset is set, has reset the connection.
	End(d Direction, reset bool, at time.Time)
	// Close is the last call. Unless both directions have ended or one was reset, the connection
	// may go on unseen.
	Close()
}

// Progress says how far a capture has come.
type Progress struct {
	// Time is about that of the last packet that was delivered, or the present if Drained is set.
	Time time.Time
	// Drained is set if the ring is empty. The kernel may have packets for up to
	// [Config.BlockTimeout] that it has not handed over.
	Drained bool
	// Dropped is the number of packets that were lost since the previous Progress.
	Dropped uint64
}

// A Handler receives what a capture finds. Its methods and those of its Streams are called from
// one goroutine, and packets are lost while they block.
type Handler interface {
	// Accept is called before the first bytes of a connection. It may return nil to ignore them.
	Accept(Conn) Stream
	// Advance is called at least every [AdvanceInterval].
	Advance(Progress)
}
