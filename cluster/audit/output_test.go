package audit

import (
	"io"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"

	"trivet/internal/log/logqueue"
)

func TestEventsOutliveStallAndProcess(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		open := func(w io.Writer) *Output {
			o, err := OpenOutput(logqueue.For(w), dir, slog.New(slog.DiscardHandler))
			if err != nil {
				t.Fatal(err)
			}
			return o
		}
		r, w := io.Pipe()
		defer w.Close()
		stalled := open(w)
		for range 3 {
			New(stalled, "s1").Write(Event{Action: "policy.put"})
			stalled.Trim()
		}
		for process, want := range []int{3, 0} {
			var out strings.Builder
			open(&out)
			if got := strings.Count(out.String(), "policy.put"); got != want {
				t.Errorf("successor %d wrote %d events, want %d", process, got, want)
			}
		}

		_, _ = stalled.Write(make([]byte, maxBacklogBytes))
		wasFull := stalled.IsFull()
		go func() { _, _ = io.Copy(io.Discard, r) }()
		synctest.Wait()
		stalled.Trim()
		if !wasFull || stalled.IsFull() {
			t.Errorf("IsFull() = %t during the stall and %t after it", wasFull, stalled.IsFull())
		}
	})
}
