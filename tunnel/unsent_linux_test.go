package tunnel

import (
	"errors"
	"os"
	"testing"
	"time"

	"trivet/test/kit/tcptest"
)

func TestLimitUnsent(t *testing.T) {
	ours, _ := tcptest.Pair(t)
	LimitUnsent(WithPrefix(ours, []byte("wrapped")))
	_ = ours.SetWriteDeadline(time.Now().Add(200 * time.Millisecond))
	if _, err := ours.Write(make([]byte, 32<<20)); !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Fatalf("Write() = %v, want a timeout", err)
	}
	if queued, _ := socketState(ours); queued > 2*unsentBytes {
		t.Errorf("the kernel holds %d bytes for a peer that does not read", queued)
	}
}
