package limit

import (
	"errors"
	"io"
)

// maxSilentBytes admits a full TLS record and a few key updates before it.
const maxSilentBytes = 20 << 10

var errNoPlaintext = errors.New("TLS peer sends no application data")

// A Progress bounds what a TLS connection buffers after its handshake. crypto/tls collects up to
// 256 KiB of a handshake message before it notices that none is expected. The zero value sets no
// bound until Watch is called. It is for the connection's reader.
type Progress struct {
	watched bool
	// silent counts the bytes that TLS has received since it last returned any.
	silent int
}

// Watch returns the reader that replaces conn, the TLS connection above [Progress.Read].
func (p *Progress) Watch(conn io.Reader) io.Reader {
	p.watched, p.silent = true, 0
	return plaintextReader{conn, p}
}

// Read calls read, which is that of the connection below TLS.
func (p *Progress) Read(b []byte, read func([]byte) (int, error)) (int, error) {
	if p.watched && p.silent > maxSilentBytes {
		return 0, errNoPlaintext
	}
	n, err := read(b)
	p.silent += n
	return n, err
}

type plaintextReader struct {
	conn     io.Reader
	progress *Progress
}

func (r plaintextReader) Read(b []byte) (int, error) {
	n, err := r.conn.Read(b)
	if n > 0 {
		r.progress.silent = 0
	}
	return n, err
}
