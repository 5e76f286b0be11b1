//go:build linux

package nodeapi

import (
	"strings"
	"time"

	"trivet/fsm"
	"trivet/internal/settings"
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

// affectsLogLevel reports whether a configuration key can set the level of a node or its agents.
// Users can set those of their namespaces.
func affectsLogLevel(root *fsm.Root, key, node string) bool {
	rest, isAgents := strings.CutPrefix(key, settings.NamespaceLogLevel(""))
	if !isAgents {
		return settings.IsLogLevel(key)
	}
	namespace, _, _ := strings.Cut(rest, "/")
	for w := range root.WorkloadsOn(node) {
		if w.GetNamespace() == namespace {
			return true
		}
	}
	return false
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
