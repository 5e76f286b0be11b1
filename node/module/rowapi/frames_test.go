//go:build linux

package rowapi

import (
	"io"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/net/http2"

	"trivet/internal/limit"
)

// A floodStream is a client that sends the same frame without end.
type floodStream struct {
	stream
	frame  []byte
	offset int
}

func (s *floodStream) Read(p []byte) (int, error) {
	n := copy(p, s.frame[s.offset:])
	s.offset = (s.offset + n) % len(s.frame)
	return n, nil
}

func (*floodStream) Write(p []byte) (int, error) { return len(p), nil }

// newFlooded returns a conn whose frames have the size of the preface, which so needs no content.
func newFlooded(t *testing.T, kind http2.FrameType) *conn {
	frame := make([]byte, len(http2.ClientPreface))
	frame[2], frame[3] = byte(len(frame)-limit.FrameHeaderBytes), byte(kind)
	c := &conn{stream: &floodStream{frame: frame}, cpu: new(cpuShares), ctx: t.Context()}
	c.memory = &memory{conns: map[*conn]int{c: 0}, used: map[string]int{}}
	c.in = limit.NewFrameReader(c.stream, 4<<10, c.admitFrame)
	return c
}

func TestFramesAreCharged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const size = 1 << 20
		c, start := newFlooded(t, http2.FramePing), time.Now()
		c.cpu.open("").charge(cpuBurst)
		if _, err := io.CopyN(io.Discard, c, size); err != nil {
			t.Fatal(err)
		}
		if took := time.Since(start); took < size*inputByteCost {
			t.Errorf("a flood of %d MiB was read in %v", size>>20, took)
		}
	})
}

// gRPC queues a refusal before any handler or limit sees the call.
func TestUnreadRefusalsAreCharged(t *testing.T) {
	c := newFlooded(t, http2.FrameHeaders)
	half := int64(maxTenantBytes / refusalBytes / 2 * len(http2.ClientPreface))
	for range 4 {
		if _, err := io.CopyN(io.Discard, c, half); err != nil {
			t.Fatalf("a client that reads its replies: %v", err)
		}
		_, _ = c.Write([]byte("the last reply"))
	}
	if _, err := io.CopyN(io.Discard, c, 3*half); err == nil {
		t.Error("a client that reads nothing can exceed its tenant's share")
	}
}
