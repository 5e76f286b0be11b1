package limit

import (
	"encoding/binary"
	"errors"
)

const (
	// maxHandshakeBytes admits a ClientHello and a chain whose leaf has 32 KiB of attributes.
	// crypto/tls would accept 256 KiB.
	maxHandshakeBytes = 48 << 10
	// maxHelloBytes admits two ClientHellos with post-quantum key shares. crypto/tls keeps a parsed
	// ClientHello, which can be 12 times as large, until the handshake ends.
	maxHelloBytes = 6 << 10
)

// ErrHandshakeTooLarge means that a peer has sent more than any valid TLS handshake needs.
var ErrHandshakeTooLarge = errors.New("TLS handshake is too large")

// A Handshake limits the input of a TLS handshake with an unknown peer, because a parsed
// certificate can be 75 times its size. The zero value is ready for use by one goroutine.
type Handshake struct {
	received int

	// header is the start of a record's header, and bodyLeft the missing part of its body, in bytes.
	header   []byte
	bodyLeft int
	// hellos is the size of the unencrypted handshake records, which in TLS 1.3 hold only hellos.
	hellos int
}

// The layout of a record's header, from RFC 8446, section 5.1.
const recordHeaderBytes, recordLengthOffset, handshakeRecord = 5, 3, 22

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
		h.header = h.header[:0]
	}
}

// Read calls read, the Read method of the connection below TLS. It fails with
// [ErrHandshakeTooLarge] at the limit.
func (h *Handshake) Read(p []byte, read func([]byte) (int, error)) (int, error) {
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
	return n, err
}
