package actors

import "time"

// skip simulates a pause of the process that lasts d.
func (c *clock) skip(d time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.base -= d
}

func elapsedSince(t time.Time) func() time.Duration {
	return func() time.Duration { return time.Since(t) }
}
