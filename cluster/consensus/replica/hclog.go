//go:build linux

package replica

import (
	"context"
	"fmt"
	"log/slog"
	"slices"

	"github.com/hashicorp/go-hclog"
)

// hcLog adapts slog to the hclog.Logger that Raft requires. The methods that write no records
// come from a null logger. hclog's own sinks would make all of Raft's goroutines share a lock.
type hcLog struct {
	hclog.Logger
	log *slog.Logger
}

func newHCLog(log *slog.Logger) hclog.Logger { return hcLog{hclog.NewNullLogger(), log} }

var slogLevels = map[hclog.Level]slog.Level{
	hclog.Trace: slog.LevelDebug - 4,
	hclog.Debug: slog.LevelDebug,
	hclog.Info:  slog.LevelInfo,
	hclog.Warn:  slog.LevelWarn,
	hclog.Error: slog.LevelError,
}

// Log formats hclog's Fmt values, which slog does not know, and writes one record.
func (h hcLog) Log(level hclog.Level, msg string, args ...any) {
	args = slices.Clone(args)
	for i, arg := range args {
		if f, ok := arg.(hclog.Format); ok && len(f) > 0 {
			args[i] = fmt.Sprintf(fmt.Sprint(f[0]), f[1:]...)
		}
	}
	h.log.Log(context.Background(), slogLevels[level], msg, args...)
}

func (h hcLog) Trace(msg string, args ...any) { h.Log(hclog.Trace, msg, args...) }
func (h hcLog) Debug(msg string, args ...any) { h.Log(hclog.Debug, msg, args...) }
func (h hcLog) Info(msg string, args ...any)  { h.Log(hclog.Info, msg, args...) }
func (h hcLog) Warn(msg string, args ...any)  { h.Log(hclog.Warn, msg, args...) }
func (h hcLog) Error(msg string, args ...any) { h.Log(hclog.Error, msg, args...) }

func (h hcLog) With(args ...any) hclog.Logger       { return newHCLog(h.log.With(args...)) }
func (h hcLog) Named(name string) hclog.Logger      { return h.With("logger", name) }
func (h hcLog) ResetNamed(name string) hclog.Logger { return h.Named(name) }
