package httproute

import (
	"bytes"
	"io"
	"slices"
	"strings"
	"testing"
	"testing/iotest"
	"testing/synctest"
	"time"

	"golang.org/x/net/http2"

	"trivet/internal/fairshare"
	"trivet/internal/http/http1"
	"trivet/tunnel"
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

func TestFramesOfTheDestinationAreCharged(t *testing.T) {
	const streams, frames = 1000, 1000
	settings := slices.Repeat([]http2.Setting{{ID: http2.SettingInitialWindowSize}}, maxSettings+1)
	for name, c := range map[string]struct {
		write func(*http2.Framer) error
		// least is the charge for one frame, or 0 if it is refused.
		least time.Duration
	}{
		"unknown":           {func(f *http2.Framer) error { return f.WriteRawFrame(0xee, 0, 0, nil) }, time.Microsecond},
		"window update":     {func(f *http2.Framer) error { return f.WriteWindowUpdate(0, 1) }, 20 * time.Microsecond},
		"go away":           {func(f *http2.Framer) error { return f.WriteGoAway(1<<31-1, 0, nil) }, 20 * time.Microsecond},
		"settings":          {func(f *http2.Framer) error { return f.WriteSettings(settings[1:]...) }, 2 * time.Millisecond},
		"too many settings": {func(f *http2.Framer) error { return f.WriteSettings(settings...) }, 0},
	} {
		synctest.Test(t, func(t *testing.T) {
			var input bytes.Buffer
			for range frames {
				_ = c.write(http2.NewFramer(&input, nil))
			}
			var paid time.Duration
			r := meterFrames(newHeadReader(&input, nil), func() int { return streams }, func(d time.Duration) { paid += d })
			_, err := io.Copy(io.Discard, r)
			if refused := err != nil; refused != (c.least == 0) || paid < frames*c.least {
				t.Errorf("%s: a frame is charged %s, want at least %s; error: %v", name, paid/frames, c.least, err)
			}
		})
	}
}

func TestPodPaysForItsApplicationsFrames(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		pool := fairshare.NewPool(fairshare.Cost{Bytes: 1 << 30}, 0.01)
		pool.Open("shop").Spend(time.Nanosecond)
		c := &http2Conn{session: new(session), requestReconnect: func() {}}
		c.opts.Account = pool.Open("mallory")
		flood := strings.NewReader(strings.Repeat("\x00\x00\x00\xee\x00\x00\x00\x00\x00", 100_000))
		if _, err := io.Copy(io.Discard, c.meterDestination(tunnel.WithReader(nil, flood))); err != nil || !c.opts.Account.IsThrottled() {
			t.Errorf("the pod is not throttled; error: %v", err)
		}
	})
}
