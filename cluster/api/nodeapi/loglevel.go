//go:build linux

package nodeapi

import (
	"time"

	"trivet/fsm"
	"trivet/internal/config/settings"
	nodev1 "trivet/proto/trivet/node/v1"
)

// findLogLevel returns the first active override among keys, or nil.
func findLogLevel(root *fsm.Root, keys ...string) *nodev1.LogLevel {
	switch l := settings.LogLevelOf(root, time.Now(), keys...); {
	case l.Level == "":
		return nil
	case l.Until.IsZero():
		return &nodev1.LogLevel{Level: l.Level}
	default:
		return &nodev1.LogLevel{Level: l.Level, Until: l.Until.UnixNano()}
	}
}

// nextLevelExpiry returns when the first override in d expires, in Unix nanoseconds, or 0.
func nextLevelExpiry(d *nodev1.DesiredState) int64 {
	next := d.GetLogLevel().GetUntil()
	for _, a := range d.GetAgents() {
		if until := a.GetLogLevel().GetUntil(); until != 0 && (next == 0 || until < next) {
			next = until
		}
	}
	return next
}
