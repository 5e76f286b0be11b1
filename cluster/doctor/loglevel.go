//go:build linux

package doctor

import (
	"context"
	"log/slog"
	"slices"
	"time"

	"trivet/fsm"
	"trivet/internal/config/settings"
	"trivet/internal/log/loglevel"
)

// SyncLogLevel applies the cluster-wide log level to v until ctx is done.
func SyncLogLevel(ctx context.Context, machine *fsm.Machine, v *loglevel.Var, log *slog.Logger) {
	var applied settings.LogLevel
	apply := func(root *fsm.Root) {
		now := time.Now()
		level := settings.LogLevelOf(root, now, settings.KeyLogLevel)
		switch {
		case level == applied:
			// Nothing has changed.
		case level.Level == "":
			v.Reset()
			log.Info("log level reset")
		default:
			v.Override(level.Slog(), level.Remaining(now))
			log.Info("log level changed", "level", level.Level, "until", level.Until)
		}
		applied = level
	}
	changesLevel := func(e fsm.Event) bool { return e.Table == fsm.TableConfig && e.Key == settings.KeyLogLevel }

	root := machine.Root()
	cursor := machine.WatchFrom(root)
	apply(root)
	for {
		select {
		case <-cursor.Wait():
		case <-ctx.Done():
			return
		}
		if b := cursor.Next(); b.Resync || slices.ContainsFunc(b.Events, changesLevel) {
			apply(b.Root)
		}
	}
}
