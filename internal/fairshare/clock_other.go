//go:build !linux

package fairshare

import "time"

// threadClock counts all time as CPU time. Only nodes, which run on Linux, have tenants.
func threadClock() func() time.Duration {
	start := time.Now()
	return func() time.Duration { return time.Since(start) }
}
