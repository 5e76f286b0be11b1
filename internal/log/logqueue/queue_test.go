package logqueue

import (
	"fmt"
	"io"
	"log/slog"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"
)

// An output calls before ahead of each write, and fails if that does.
type output struct {
	strings.Builder
	before func() error
}

func (o *output) Write(p []byte) (int, error) {
	if err := o.before(); err != nil {
		return 0, err
	}
	return o.Builder.Write(p)
}

func newStalledOutput() (_ *output, resume func()) {
	resumed := make(chan struct{})
	return &output{before: func() error { <-resumed; return nil }}, func() { close(resumed); synctest.Wait() }
}

// A panic in another goroutine ends the process without a flush.
func TestLineArrivesBeforeWriteReturns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		out := &output{before: func() error { time.Sleep(time.Millisecond); return nil }}
		fmt.Fprintln(For(out), "last words")
		if got := out.String(); got != "last words\n" {
			t.Errorf("output = %q", got)
		}
	})
}

func TestStallDropsOldestLinesAndSaysSo(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const lines = 3000
		out, resume := newStalledOutput()
		q, start := For(out), time.Now()
		log := q.NewLogger(true, slog.LevelError)
		for i := range lines {
			log.Error("line", "n", i, "padding", strings.Repeat("x", 1000))
			q.Keep(fmt.Appendln(nil, "kept", i))
		}
		if waited := time.Since(start); waited > maxKeptWait {
			t.Errorf("callers waited for %s of simulated time", waited)
		}
		q.Flush() // gives up
		time.Sleep(time.Second)
		if p := q.Problem(); !strings.Contains(p, "has not been read") {
			t.Errorf("Problem() = %q during the stall", p)
		}

		resume()
		got := out.String()
		if n := strings.Count(got, `"msg":"line"`); q.Dropped() == 0 || n+int(q.Dropped()) != lines {
			t.Errorf("%d lines arrived and %d were dropped, want drops and a total of %d", n, q.Dropped(), lines)
		}
		if n := strings.Count(got, "kept"); n != lines {
			t.Errorf("%d kept lines arrived, want %d", n, lines)
		}
		for _, want := range []string{fmt.Sprintf(`too slow","lines":%d}`, q.Dropped()), `"n":2999`, "x\"}\nkept 2999\n"} {
			if !strings.Contains(got, want) {
				t.Errorf("the output lacks %q", want)
			}
		}
		time.Sleep(dropNotice)
		if p := q.Problem(); p != "" {
			t.Errorf("Problem() = %q long after the stall", p)
		}
	})
}

func TestSlowReaderDoesNotSetThePace(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const lines, work = 1000, maxWait
		out := &output{before: func() error { time.Sleep(maxWait / 2); return nil }}
		q, start := For(out), time.Now()
		for range lines {
			time.Sleep(work)
			fmt.Fprintln(q)
		}
		if waited := time.Since(start) - lines*work; waited > 2*lines*work/waitShare {
			t.Errorf("callers waited for %s of simulated time", waited)
		}
		q.Flush()
		if out.Len() != lines {
			t.Errorf("%d lines arrived, want %d", out.Len(), lines)
		}
	})
}

func TestFullQueueBlocksKeep(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, w := io.Pipe()
		defer w.Close()
		q, returned := For(w), make(chan struct{})
		fmt.Fprintln(q)
		q.Keep(make([]byte, maxKeptBytes))
		go func() { <-q.Keep([]byte("more")); close(returned) }()
		synctest.Wait()
		if n := len(q.kept.lines); n != 1 {
			t.Errorf("%d lines are queued, want 1", n)
		}
		go func() { _, _ = io.Copy(io.Discard, r) }()
		<-returned
	})
}

func TestFailedWriteIsRepeated(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		start := time.Now()
		out := &output{before: func() error {
			if time.Since(start) < time.Minute {
				return syscall.ENOSPC
			}
			return nil
		}}
		<-For(out).Keep([]byte("audit"))
		if got := out.String(); got != "audit" {
			t.Errorf("output = %q", got)
		}
	})
}
