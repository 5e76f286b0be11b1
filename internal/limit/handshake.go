package limit

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"math"
	"net"
	"os"
	"time"
)

const (
	// maxHandshakeBytes admits a ClientHello and a chain whose leaf has 32 KiB of attributes.
	// crypto/tls would accept 256 KiB.
	maxHandshakeBytes = 48 << 10
	// maxHelloBytes admits two ClientHellos with post-quantum key shares. crypto/tls keeps a parsed
	// one, which can be 12 times as large, until the handshake ends.
	maxHelloBytes = 6 << 10
	// smallHandshakeBytes admits the handshake of a peer with a few groups.
	smallHandshakeBytes = 8 << 10
	// maxWaiting limits the large handshakes of a party that wait for a turn.
	maxWaiting = 512
	// alertTimeout allows for a busy scheduler. An honest peer never blocks the write.
	alertTimeout = 100 * time.Millisecond
)

// ErrHandshakeTooLarge means that a peer has sent more than any valid TLS handshake needs.
var ErrHandshakeTooLarge = errors.New("TLS handshake is too large")

// largeHandshakes has a slot for each large handshake whose input is being parsed.
var largeHandshakes = NewTurns[Party](2)

// waiting counts those that wait for one.
var waiting = NewQuota[Party](maxWaiting, math.MaxInt)

var errBusy = errors.New("too many large TLS handshakes")

// A Handshake bounds the memory of a TLS handshake with an unknown peer. A parsed certificate
// can be 75 times its size, so the input has a limit, and a process parses only a few large
// ones at a time. The zero value is ready for use by one goroutine.
type Handshake struct {
	// Party has the turns, which go to each party in turn. Context, if set, ends the wait for one.
	// Set both or neither: closing the connection does not end the wait.
	Party   Party
	Context context.Context

	received int
	hasTurn  bool

	// header is the start of a record's header, and bodyLeft the missing part of its body, in bytes.
	header   []byte
	bodyLeft int
	// hellos is the size of the unencrypted handshake records, which in TLS 1.3 hold only hellos.
	hellos int
	// encrypted is set once an encrypted record has begun.
	encrypted bool
}

// The layout of a record's header, from RFC 8446, section 5.1.
const recordHeaderBytes, recordLengthOffset, handshakeRecord, encryptedRecord = 5, 3, 22, 23

// follow finds the record headers in the next part of the input.
func (h *Handshake) follow(input []byte) {
	for len(input) > 0 {
		if h.bodyLeft > 0 {
			n := min(h.bodyLeft, len(input))
			h.bodyLeft, input = h.bodyLeft-n, input[n:]
			continue
		}
		h.header, input = append(h.header, input[0]), input[1:]
		if len(h.header) < recordHeaderBytes {
			continue
		}
		h.bodyLeft = int(binary.BigEndian.Uint16(h.header[recordLengthOffset:]))
		if h.header[0] == handshakeRecord {
			h.hellos += h.bodyLeft
		}
		h.encrypted = h.encrypted || h.header[0] == encryptedRecord
		h.header = h.header[:0]
	}
}

// Read calls read, which is that of the connection below TLS. It may then wait for a turn, which
// lasts until the next Read or Yield.
func (h *Handshake) Read(p []byte, read func([]byte) (int, error)) (int, error) {
	h.Yield()
	left := maxHandshakeBytes - h.received
	if left == 0 {
		return 0, ErrHandshakeTooLarge
	}
	n, err := read(p[:min(len(p), left)])
	h.received += n
	h.follow(p[:n])
	if h.hellos > maxHelloBytes {
		return 0, ErrHandshakeTooLarge
	}
	if n > 0 && h.received > smallHandshakeBytes {
		if !waiting.TryAcquire(h.Party) {
			return 0, errBusy
		}
		defer waiting.Release(h.Party)
		if largeHandshakes.Acquire(cmp.Or(h.Context, context.Background()), h.Party) != nil {
			return 0, os.ErrDeadlineExceeded
		}
		h.hasTurn = true
	}
	return n, err
}

// LimitAlert is for a server to call before each write to conn. Once the client has sent more than
// hellos, a write can only be an alert. The client could block it, and its parsed certificate would
// stay in memory meanwhile.
func (h *Handshake) LimitAlert(conn net.Conn) {
	if h.encrypted {
		_ = conn.SetWriteDeadline(time.Now().Add(alertTimeout)) // the write fails too
	}
}

// Yield ends the turn, if any. Call it before waiting for anything, and when the handshake ends.
func (h *Handshake) Yield() {
	if h.hasTurn {
		h.hasTurn = false
		largeHandshakes.Release()
	}
}
