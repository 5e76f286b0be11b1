//go:build linux

package serverhealth

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"trivet/internal/health"

	"trivet/internal/auth/ticket"
)

const (
	// maxSkew is the largest tolerated difference between server clocks.
	maxSkew = 2 * time.Second
	// maxServingSkew is the difference at which a server and its peers take each other's
	// grants for expired.
	maxServingSkew = ticket.TTL + ticket.ClockSkew
)

// Clocks compares the other servers' wall clocks with the local one.
type Clocks interface {
	// ClockOffsets returns how far ahead each measured member is, keyed by name,
	// and the total number of members.
	ClockOffsets() (offsets map[string]time.Duration, members int)
}

// CheckClock warns if any server's clock differs too much from the local one. It is
// critical if the local clock is far from the clocks of the majority.
func CheckClock(clocks Clocks) health.Check {
	offsets, members := clocks.ClockOffsets()
	if len(offsets) == 0 {
		return health.Check{Name: "clock", Level: health.OK, Message: "no other server was measured", Skipped: true}
	}
	skew, outlier := clockSkew(offsets, members)
	rounded := skew.Round(time.Millisecond)
	c := health.Check{Name: "clock", Level: health.OK, Message: fmt.Sprintf("within %s of the other servers", rounded.Abs())}
	if skew.Abs() <= maxSkew {
		return c
	}
	c.Level, c.Hint = health.Warning, "synchronize all server clocks with NTP"
	c.Message = fmt.Sprintf("another server's clock differs by %s", rounded)
	if outlier {
		c.Message = fmt.Sprintf("clock differs from the majority by %s; this server avoids leadership", rounded)
	}
	if outlier && skew.Abs() > maxServingSkew {
		c.Level, c.Message = health.Critical, fmt.Sprintf("clock differs from the majority by %s", rounded)
	}
	return c
}

// MeasureSkew returns the value of [Facts.ClockSkew].
func MeasureSkew(clocks Clocks) time.Duration {
	if skew, outlier := clockSkew(clocks.ClockOffsets()); outlier {
		return skew.Abs()
	}
	return 0
}

// clockSkew reports whether the local clock is an outlier: a majority of the
// members agree with each other but not with it. If so, skew is the offset of
// that majority. Otherwise it is the largest offset of any member.
func clockSkew(offsets map[string]time.Duration, members int) (skew time.Duration, outlier bool) {
	sorted := slices.Sorted(maps.Values(offsets))
	quorum := members/2 + 1
	for i := 0; i+quorum <= len(sorted); i++ {
		low, high := sorted[i], sorted[i+quorum-1]
		if high-low <= maxSkew && (low > maxSkew || high < -maxSkew) {
			return low + (high-low)/2, true
		}
	}
	for _, offset := range sorted {
		if offset.Abs() > skew.Abs() {
			skew = offset
		}
	}
	return skew, false
}
