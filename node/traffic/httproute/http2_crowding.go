package httproute

import (
	"cmp"
	"math"
	"slices"
	"time"
)

// A diverted stream is slow once it has been open for slowAge. A connection with too many diverted
// streams is checked for slow ones every crowdingInterval.
const slowAge, crowdingInterval = time.Second, 100 * time.Millisecond

// briefDuration is how long diverted streams may take if other requests are to queue behind them.
const briefDuration = 250 * time.Millisecond

// divertedShare returns how many of the streams that the application allows may be slow diverted ones. The rest
// is for the caller's other requests, which a breakpoint must not keep waiting in the caller's queue.
func (c *http2Conn) divertedShare() int {
	switch {
	case c.alone:
		return math.MaxInt32
	case c.shared:
		return c.app.maxStreams / 2
	}
	return max(c.app.maxStreams-1, 0) // enough to learn that the connection is not the owner's own
}

// listSlow returns the slow streams that still wait for their destination, the oldest first.
func (c *http2Conn) listSlow() (slow []*stream) {
	if !c.router.IsApplication(c.router.Default()) {
		return nil // an intercept has the whole port, so there are no other requests
	}
	for _, s := range c.streams {
		if s.link != nil && time.Since(s.opened) >= slowAge {
			slow = append(slow, s)
		}
	}
	slices.SortFunc(slow, func(a, b *stream) int { return cmp.Compare(a.id, b.id) })
	return slow
}

// isCrowded reports whether a further diverted stream is best not begun: if slow streams have used up the
// share, or if others are about to queue behind streams that take their time.
func (c *http2Conn) isCrowded() bool {
	share := max(c.divertedShare(), 1)
	if len(c.streams) < share || !c.router.IsApplication(c.router.Default()) {
		return false
	}
	free := c.app.maxStreams - len(c.streams) - len(c.appStreams)
	delaysOthers := c.shared && free <= c.app.maxStreams/4 && c.lastDuration >= briefDuration
	return delaysOthers || len(c.listSlow()) >= share
}

// watchCrowdingLocked refuses the slow streams beyond the share, for as long as there can be any.
func (c *http2Conn) watchCrowdingLocked() {
	if c.isWatched || len(c.streams) <= c.divertedShare() {
		return
	}
	c.isWatched = true
	c.updateAfter(crowdingInterval, func() {
		c.isWatched = false
		slow := c.listSlow()
		for _, s := range slow[min(c.divertedShare(), len(slow)):] {
			c.refuseLocked(s, Crowded)
		}
	})
}
