package replica

import (
	"sync"
	"time"
)

// stampClock timestamps commands. Each term it starts at the later of the wall
// clock and the last applied timestamp. It then advances monotonically, so wall
// clock steps do not move deadlines.
type stampClock struct {
	mu   sync.Mutex
	base int64
	at   time.Time
}

// start begins a term of leadership. The clock never goes back.
func (c *stampClock) start(lastApplied int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	wall := time.Now().UnixNano()
	if !c.at.IsZero() {
		wall = max(wall, c.nowLocked())
	}
	c.at = time.Now()
	c.base = max(wall, lastApplied)
}

// advanceTo moves the clock forward to t if it is earlier.
func (c *stampClock) advanceTo(t int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.nowLocked() < t {
		c.at, c.base = time.Now(), t
	}
}

func (c *stampClock) now() int64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.nowLocked()
}

func (c *stampClock) nowLocked() int64 {
	if c.at.IsZero() {
		return time.Now().UnixNano()
	}
	return c.base + int64(time.Since(c.at))
}
