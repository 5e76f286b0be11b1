//go:build linux

package instance

import (
	"bytes"
	"encoding/binary"
	"net/netip"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"trivet/node/observe/requests"
)

// A socketEvent is a struct event of modules/requests/event.h, followed by its data. Deployed
// bundles outlive the node's binary, so another layout needs another name for the decoder.
type socketEvent []byte

const socketEventSize = 96

// Values of enum kind.
const (
	eventSent = iota
	eventReceived
	eventConnecting
	eventConnected
	eventConnectFailed
	eventClosed
	eventSampledOut
	eventLost
	eventRefused
)

// Values of enum flag.
const (
	flagServer = 1 << iota
	flagPlaintext
	flagDatagram
	flagIgnored
)

func (e socketEvent) time() time.Duration { return time.Duration(binary.LittleEndian.Uint64(e)) }
func (e socketEvent) connection() uint64  { return binary.LittleEndian.Uint64(e[8:]) }
func (e socketEvent) offset() uint64      { return binary.LittleEndian.Uint64(e[16:]) }
func (e socketEvent) reverse() uint64     { return binary.LittleEndian.Uint64(e[24:]) }
func (e socketEvent) cgroup() uint64      { return binary.LittleEndian.Uint64(e[32:]) }
func (e socketEvent) pid() uint32         { return binary.LittleEndian.Uint32(e[72:]) }
func (e socketEvent) size() int           { return int(binary.LittleEndian.Uint32(e[76:])) }
func (e socketEvent) captured() int       { return int(binary.LittleEndian.Uint16(e[80:])) }
func (e socketEvent) kind() uint8         { return e[84] }
func (e socketEvent) flags() uint8        { return e[85] }
func (e socketEvent) shift() uint8        { return e[86] }
func (e socketEvent) data() []byte        { return e[socketEventSize:][:e.captured()] }
func (e socketEvent) has(flag uint8) bool { return e.flags()&flag != 0 }
func (e socketEvent) hasProcess() bool    { return e.kind() <= eventConnecting }

// jiffy is the period of the kernel's timer.
var jiffy = func() time.Duration {
	var t unix.Timespec
	_ = unix.ClockGetres(unix.CLOCK_MONOTONIC_COARSE, &t) // cannot fail
	return time.Duration(t.Nano())
}()

// queued returns how long the data had lain in the socket at least. The first tick may have
// come right after the data, so it does not count.
func (e socketEvent) queued() time.Duration {
	ticks := int32(binary.LittleEndian.Uint32(e[88:]))
	return min(max(time.Duration(ticks)-1, 0)*jiffy, e.time())
}

// isValid reports whether the other methods may be called.
func (e socketEvent) isValid() bool {
	return len(e) >= socketEventSize && e.kind() <= eventRefused && e.shift() <= maxShift &&
		e.captured() <= min(len(e)-socketEventSize, e.size())
}

var eventKinds = [...]requests.Kind{
	eventSent: requests.Data, eventReceived: requests.Data,
	eventConnecting: requests.ConnectStarted, eventConnected: requests.ConnectSucceeded, eventConnectFailed: requests.ConnectFailed,
	eventClosed: requests.Close, eventSampledOut: requests.Close, eventLost: requests.Close, eventRefused: requests.Refused,
}

// decode overwrites out, which then refers to the memory of e.
func (e socketEvent) decode(out *requests.Event) {
	// A composite literal would be built elsewhere and then copied.
	out.Kind, out.Conn, out.Time = eventKinds[e.kind()], e.connection(), e.time()
	out.Queued = e.queued()
	out.Sent, out.TLS, out.Side = e.kind() == eventSent, e.has(flagPlaintext), requests.Client
	out.Offset, out.Reverse, out.HasReverse = e.offset(), e.reverse(), e.kind() != eventSampledOut
	out.Size, out.Data, out.Errno = e.size(), e.data(), syscall.Errno(e[87])
	out.PID, out.Cgroup, out.Weight = e.pid(), e.cgroup(), 1<<e.shift()
	out.Command, out.Peer = e[40:56], netip.AddrPort{}
	if end := bytes.IndexByte(out.Command, 0); end >= 0 {
		out.Command = out.Command[:end]
	}
	if e.has(flagServer) {
		out.Side = requests.Server
	}
	if e.has(flagDatagram) {
		out.Kind = requests.Datagram
	}
	if port := binary.LittleEndian.Uint16(e[82:]); port != 0 {
		out.Peer = netip.AddrPortFrom(netip.AddrFrom16([16]byte(e[56:72])).Unmap(), port)
	}
}
