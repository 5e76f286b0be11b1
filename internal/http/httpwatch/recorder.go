package httpwatch

import (
	"time"

	"trivet/internal/http/http1"
)

// A Recorder receives the contents of exchanges, without interim (1xx) responses. The rules
// for a [Handler] apply, and it must not retain slices. Package client/capture implements
// and documents the methods.
type Recorder interface {
	BeginRequest(start time.Time, line []byte) (id uint64)
	BeginResponse(id uint64, line []byte)
	WriteHeader(id uint64, response bool, p []byte)
	WriteBody(id uint64, response bool, p []byte)
	WriteTrailer(id uint64, response bool, p []byte)
	EndRequest(id uint64)
	End(id uint64, total time.Duration, complete bool)
	Skip(reason string)
}

// Reasons for [Recorder.Skip].
const (
	skipTLS       = "encrypted with TLS"
	skipOther     = "not HTTP"
	skipMalformed = "malformed or oversized HTTP"
)

// tlsHandshake is the first byte that a TLS client sends (RFC 8446, section 5.1).
const tlsHandshake = 22

type noRecorder struct{}

func (noRecorder) BeginRequest(time.Time, []byte) uint64 { return 0 }
func (noRecorder) BeginResponse(uint64, []byte)          {}
func (noRecorder) WriteHeader(uint64, bool, []byte)      {}
func (noRecorder) WriteBody(uint64, bool, []byte)        {}
func (noRecorder) WriteTrailer(uint64, bool, []byte)     {}
func (noRecorder) EndRequest(uint64)                     {}
func (noRecorder) End(uint64, time.Duration, bool)       {}
func (noRecorder) Skip(string)                           {}

// SetRecorder makes c pass contents to r. It must precede all other calls.
func (c *Conn) SetRecorder(r Recorder) { c.recorder = r }

// scan calls s.Scan and records the consumed bytes for the exchange id, unless that is 0.
func (c *Conn) scan(s *http1.Scanner, id uint64, p []byte) (http1.Token, []byte) {
	part := s.Part()
	token, rest := s.Scan(p)
	consumed := p[:len(p)-len(rest)]
	switch {
	case id == 0:
	case part != http1.Framing:
		c.write(id, s.Responses, part, consumed)
	case c.mirror != nil && !s.Responses:
		c.mirror.observer.WriteFraming(id, consumed)
	}
	return token, rest
}

func (c *Conn) write(id uint64, response bool, part http1.Part, p []byte) {
	switch part {
	case http1.Header:
		c.recorder.WriteHeader(id, response, p)
	case http1.Body:
		c.recorder.WriteBody(id, response, p)
	case http1.Trailer:
		c.recorder.WriteTrailer(id, response, p)
	}
}

// abortRequest says that the request id, unless that is 0, will not reach its end.
func (c *Conn) abortRequest(id uint64) {
	if c.mirror != nil && id != 0 {
		c.mirror.observer.AbortRequest(id)
	}
}

// abandon stops following a connection because of its contents.
func (c *Conn) abandon() {
	if c.mirror != nil {
		c.mirror.noteAbandoned()
	}
	switch {
	case c.switching && c.protocol == undecided: // the last exchange shows the new protocol
	case c.classified:
		c.recorder.Skip(skipMalformed)
	case c.tls:
		c.recorder.Skip(skipTLS)
	default:
		c.recorder.Skip(skipOther)
	}
	c.stop(CutUnseen)
}
