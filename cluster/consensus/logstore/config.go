//go:build linux

package logstore

import (
	"cmp"
	"time"
)

// Default values for Config.
const (
	DefaultStalled = 5 * time.Second
	DefaultSlow    = 100 * time.Millisecond
)

// Config configures a Store.
type Config struct {
	// Dir holds the log. It is created with mode 0700.
	Dir string
	// Stalled is the age from which a write in progress is reported; 0 means DefaultStalled.
	Stalled time.Duration
	// Slow is the mean write latency above which the disk is reported as slow; 0
	// means DefaultSlow.
	Slow time.Duration
	// NoSync skips fsync. It is for benchmarks only.
	NoSync bool
}

func (c Config) withDefaults() Config {
	c.Stalled, c.Slow = cmp.Or(c.Stalled, DefaultStalled), cmp.Or(c.Slow, DefaultSlow)
	return c
}
