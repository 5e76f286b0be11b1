package httproute

import (
	"io"
	"strings"
	"testing"
	"testing/iotest"
	"testing/synctest"
	"time"

	"trivet/internal/fairshare"
	"trivet/internal/http/http1"
)

func TestCostlyFramingIsCharged(t *testing.T) {
	const head = "POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n"
	for name, c := range map[string]struct {
		input     io.Reader
		throttled bool
	}{
		"one chunk":      {strings.NewReader(head + "90000\r\n" + strings.Repeat("x", 0x90000) + "\r\n0\r\n\r\n"), false},
		"tiny chunks":    {strings.NewReader(head + strings.Repeat("1\r\nx\r\n", 1<<20) + "0\r\n\r\n"), true},
		"dribbling head": {iotest.OneByteReader(strings.NewReader(strings.Repeat("\r\n", 8<<10) + head + "0\r\n\r\n")), true},
	} {
		synctest.Test(t, func(t *testing.T) {
			pool := fairshare.NewPool(fairshare.Cost{Bytes: 1 << 30}, 0.01)
			pool.Open("shop").Spend(time.Nanosecond)
			account, r := pool.Open("mallory"), http1.NewReader(c.input)
			meterReader(r, account)
			var req http1.Request
			if err := r.ReadRequest(&req); err != nil {
				t.Fatal(err)
			}
			if err := r.CopyMessage(io.Discard, req.BodyLength); err != nil {
				t.Fatal(err)
			}
			if account.IsThrottled() != c.throttled {
				t.Errorf("%s: throttled = %t, want %t", name, !c.throttled, c.throttled)
			}
		})
	}
}

// It is not parallel, because it measures the heap.
func TestAlmostDrainedCopyKeepsNoPeakMemory(t *testing.T) {
	const size = 8 << 20
	before, q := heap(), &queue{tap: new(Tap)}
	q.changed.L = &q.mu
	q.push(make([]byte, size))
	if _, err := io.CopyN(io.Discard, q, size-1); err != nil {
		t.Fatal(err)
	}
	if kept := heap() - before; kept > size/4 {
		t.Errorf("one queued byte keeps %d KiB", kept>>10)
	}
	_ = q.Close()
}
