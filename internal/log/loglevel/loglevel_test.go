package loglevel_test

import (
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"trivet/internal/log/loglevel"
	"trivet/test/kit/errtest"
)

func TestParse(t *testing.T) {
	for text, want := range map[string]slog.Level{
		"trace": loglevel.Trace, "Debug": slog.LevelDebug, "INFO": slog.LevelInfo,
		"warning": slog.LevelWarn, " warn ": slog.LevelWarn, "error": slog.LevelError,
	} {
		if _, level, err := loglevel.Parse(text); err != nil || level != want {
			t.Errorf("Parse(%q) = %v, %v; want %v", text, level, err, want)
		}
	}
	for _, text := range []string{"", "loud", "debug info"} {
		if _, _, err := loglevel.Parse(text); !errtest.Is(err, "INVALID_ARGUMENT: log level") {
			t.Errorf("Parse(%q) = %v, want INVALID_ARGUMENT: log level", text, err)
		}
	}
}

func TestOverrideExpiry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		v := loglevel.New(slog.LevelInfo)
		check := func(want slog.Level) {
			t.Helper()
			synctest.Wait()
			if got := v.Level(); got != want {
				t.Errorf("Level() = %v, want %v", got, want)
			}
		}
		check(slog.LevelInfo)
		v.Override(slog.LevelDebug, time.Minute)
		time.Sleep(59 * time.Second)
		check(slog.LevelDebug)
		time.Sleep(time.Second)
		check(slog.LevelInfo)

		v.Override(slog.LevelDebug, time.Minute)
		time.Sleep(30 * time.Second)
		v.Override(loglevel.Trace, time.Hour)
		time.Sleep(time.Minute) // past the first override's expiry
		check(loglevel.Trace)
		v.Override(slog.LevelError, 0)
		time.Sleep(2 * time.Hour)
		check(slog.LevelError)
		v.Reset()
		check(slog.LevelInfo)
	})
}
