//go:build linux

package requests

import (
	"cmp"
	"net/netip"
	"syscall"
	"time"
)

// A Kind is the type of a socket [Event].
type Kind uint8

// Kinds of events.
const (
	// Data is a part of a TCP stream.
	Data Kind = iota
	// Close ends a connection, inside and outside of TLS. Send it when the process closes
	// the socket or can no longer use it, but not for a half-close.
	Close
	ConnectStarted
	ConnectSucceeded
	ConnectFailed
	// Datagram is a UDP message that may be DNS.
	Datagram
	// Refused means that the process uses connections that have no events, for lack of room.
	Refused
)

// A Side is the part that a process plays in a connection or request.
type Side uint8

// Sides. Only an [Event] can have UnknownSide.
const (
	UnknownSide Side = iota
	Client
	Server
)

// String returns "client", "server" or "".
func (s Side) String() string { return [...]string{"", "client", "server"}[s] }

// midstream is the first offset of a connection whose start was not seen. It is MIDSTREAM in
// modules/requests.
const midstream = 1 << 32

// An Event is an operation of a process on a socket. The events of one direction of
// a connection must be in order. A Close needs only Kind, Conn and Time.
type Event struct {
	Kind Kind
	// Conn identifies the socket. It may be reused after a Close.
	Conn uint64
	// Time is on a monotonic clock. For a send, the start of the call is better than its
	// end, which can be later than the arrival of the response in another thread.
	Time time.Duration
	// Queued is the least time that received Data had lain in the socket.
	Queued time.Duration
	// Sent is true if the process sent the bytes, and false if it received them.
	Sent bool
	// TLS marks plaintext from a TLS library. It has the Conn of its socket, so that the
	// ciphertext is not reported as undecoded, and offsets of its own. They start at 0
	// unless plaintext may have been missed. The first event may be empty.
	TLS bool
	// Side is Client if the process connected and Server if it accepted, if that is known.
	Side Side

	// Offset is the position of the first byte in its direction of the stream. It starts at
	// 0 unless the connection is older than the events. A jump means that events were lost.
	Offset uint64
	// Reverse is the offset that the other direction has reached, if HasReverse is set. It
	// reveals the loss of that direction's first or latest events. A Close then has the final
	// offsets of both directions of the stream that TLS selects.
	Reverse    uint64
	HasReverse bool
	// Size is the number of bytes that moved.
	Size int
	// Data is a prefix of the bytes that moved, and empty for sendfile. The Tracker does not keep it.
	// A call may be split into several events to capture more of it.
	Data []byte
	// Errno is the reason for ConnectFailed.
	Errno syscall.Errno

	PID    uint32
	Cgroup uint64
	// Command is the name of the process, without trailing zeros. The Tracker does not keep it.
	Command []byte
	// Peer may be unknown for a Datagram that was received.
	Peer netip.AddrPort
	// Weight is the number of connections that this one stands for while the caller samples.
	// Zero means 1.
	Weight uint32
}

// Advice tells the source of events how much of a stream is worth capturing. It applies
// to both directions of the events with the same Conn and TLS, and may be disregarded.
type Advice uint8

// Kinds of advice.
const (
	// CapturePrefix asks for the start of each call.
	CapturePrefix Advice = iota
	// CaptureAll asks for as much as possible. HTTP/2 needs it from its preface on: a header
	// block that follows a large body in one call changes the table for all later requests.
	CaptureAll
	// CaptureNothing means that the stream cannot be decoded. It still needs its Close, and events
	// without Data: one at each change of direction, and one every few milliseconds in between.
	CaptureNothing
)

// An Outcome classifies the end of a request.
type Outcome string

// Outcomes.
const (
	// Unknown means that there was a response, but that its status or its end was not read. It is the
	// zero value, so a decoder must find evidence for any other outcome.
	Unknown Outcome = ""
	OK      Outcome = "ok"
	// Error is a 5xx status, a gRPC code other than OK, an error response of a database,
	// a failed connect or TLS handshake, or a DNS query that failed or needed a retry.
	Error Outcome = "error"
	// Unanswered means that the connection or stream ended first, or that a DNS query was given up.
	Unanswered Outcome = "unanswered"
	// Undecoded means that not even the response was found. The status says why.
	Undecoded Outcome = "undecoded"
)

// String returns the value of the column outcome.
func (o Outcome) String() string { return cmp.Or(string(o), "unknown") }

// Statuses of [Undecoded] requests.
const (
	// StatusLost means that events were lost, or that the bytes which tell where a request or
	// its response begins were not captured.
	StatusLost = "lost"
	// StatusMemory means that the request was dropped to stay within a memory limit.
	StatusMemory = "memory limit"
	// StatusConnections stands for the traffic of connections beyond the node's limit.
	StatusConnections = "connection limit"
	// StatusEncrypted stands for TLS traffic whose library has no probes, and which has no turns.
	StatusEncrypted = "encrypted"
	// StatusUnknown stands for traffic in a protocol that has no decoder, and which has no turns.
	StatusUnknown = "unknown protocol"
)

// A Request is a row of the table "requests". Its text is valid UTF-8, and holds no query
// string, SQL literal, key or error message, and no header value but a host and a trace ID.
type Request struct {
	// Time is when the first byte was sent or, at a server, reached the socket, on the clock of the events.
	Time    time.Duration
	PID     uint32
	Cgroup  uint64
	Command string
	Side    Side
	// Protocol is http, http2, grpc, fastcgi, postgres, mysql, redis, dns, tcp, tls or unknown.
	Protocol string
	TLS      bool
	// Operation is a method, a command, the first word of a statement, a DNS type or "connect".
	Operation string
	// Route is as in package httppath, a DNS name, or "without BLOCK" for such a read of a stream of Redis.
	Route string
	// Statement is SQL without literals and comments.
	Statement string
	Status    string
	// HTTPStatus is that of an HTTP or FastCGI response, even if its end was lost, and otherwise zero.
	HTTPStatus uint16
	Outcome    Outcome
	// Latency lasts until the last byte of the response, or is the time that an Unanswered
	// request had waited. It includes Queued, and has no meaning for an Undecoded one.
	Latency time.Duration
	// Queued is how long the request, or at a client the response, lay in the socket unread.
	Queued                      time.Duration
	RequestBytes, ResponseBytes uint64
	// TraceID is 16 or 32 hexadecimal digits, or empty.
	TraceID string
	Peer    netip.AddrPort
	// PeerHost is the name by which a client addressed its server, or empty.
	PeerHost string
	// Weight is at least 1.
	Weight uint32
}
