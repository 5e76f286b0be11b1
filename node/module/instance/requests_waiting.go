//go:build linux

package instance

import (
	"slices"
	"time"

	"trivet/node/observe/requests"
	"trivet/rowset"
)

// ticksPerSnapshot gives the table requests_waiting its rows every 2 s.
const ticksPerSnapshot = int(2 * time.Second / tickInterval)

// waitingColumns lists the values that sendWaiting writes.
var waitingColumns = slices.Concat(requestColumns[:10], []column{
	{"peer_address", rowset.IP},
	{"peer_port", rowset.Uint},
	{"peer_host", rowset.Text},
	{"waited", rowset.Duration},
	{"weight", rowset.Uint},
})

// sendWaiting lists the requests that are waiting now, except those whose response may have been missed.
func (c *requestConverter) sendWaiting(now time.Duration) {
	rows := &c.waiting.rows
	isCertain := func(r *requests.Request) bool { return c.wasWatched(r) && !c.mayHaveMissed(r) }
	for _, r := range c.tracker.Waiting(now, isCertain) {
		b := appendPeer(c.appendIdentity(rows.block.Data, now, r), r)
		b = rowset.AppendNumber(b, uint64(r.Latency))
		rows.block.Data = rowset.AppendNumber(b, uint64(r.Weight))
		rows.block.Len++
		if rows.full() {
			rows.send()
		}
	}
	rows.send()
}
