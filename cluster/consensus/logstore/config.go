//go:build linux

package logstore

import (
	"errors"
	"time"
)

// Kind names a storage backend.
type Kind string

// Bolt is a single-file, copy-on-write B+tree. Each write syncs twice.
const Bolt Kind = "bolt"

// Default values for Config.
const (
	DefaultDeadline     = 5 * time.Second
	DefaultSlow         = 100 * time.Millisecond
	DefaultCacheEntries = 512
	DefaultCacheBytes   = 8 << 20
)

// Config configures a Store.
type Config struct {
	// Dir holds the log. It is created with mode 0700.
	Dir string
	// Deadline is the duration after which a write is fatal, excluding process
	// pauses; 0 means DefaultDeadline.
	Deadline time.Duration
	// Slow is the mean write latency above which the disk is reported as slow; 0
	// means DefaultSlow.
	Slow time.Duration
	// CacheEntries and CacheBytes bound the newest entries kept in memory; 0
	// means the defaults.
	CacheEntries, CacheBytes int
	// NoSync skips fsync. It is for benchmarks only.
	NoSync bool
}

func (c Config) withDefaults() Config {
	if c.Deadline == 0 {
		c.Deadline = DefaultDeadline
	}
	if c.Slow == 0 {
		c.Slow = DefaultSlow
	}
	if c.CacheEntries == 0 {
		c.CacheEntries = DefaultCacheEntries
	}
	if c.CacheBytes == 0 {
		c.CacheBytes = DefaultCacheBytes
	}
	return c
}

// Validate returns all errors in the configuration.
func (c Config) Validate() error {
	var problems []error
	if c.Dir == "" {
		problems = append(problems, errors.New("directory is not set"))
	}
	if c.Deadline < 0 || c.Slow < 0 || c.CacheEntries < 0 || c.CacheBytes < 0 {
		problems = append(problems, errors.New("limits must not be negative"))
	}
	return errors.Join(problems...)
}
