//go:build linux

package agent

import (
	"fmt"
	"slices"
	"time"

	"trivet/internal/sys/sockdiag"
	"trivet/node/traffic/forward"
	"trivet/node/traffic/steal"
)

// A healthy application empties a full backlog at once, so that is read again every fullInterval. After
// stallTime, the application counts as stalled.
const fullInterval, stallTime = time.Millisecond, 500 * time.Millisecond

// noteBacklog records how many more connections the listeners of a port would take.
func (d *driver) noteBacklog(port forward.Port, listeners []sockdiag.Socket) {
	state, isFull := d.ports[port], false
	if len(listeners) > 0 {
		room := slices.MinFunc(listeners, func(a, b sockdiag.Socket) int { return a.Room() - b.Room() }).Room()
		d.pod.Dials.SetRoom(port.Number, room)
		isFull = room == 0
	}
	switch {
	case state == nil:
	case !isFull:
		state.fullSince = time.Time{}
	case state.fullSince.IsZero():
		state.fullSince = time.Now()
	}
}

func (d *driver) isFull(state *portState) bool {
	return state != nil && d.followsListeners(state.mode) && !state.fullSince.IsZero()
}

// muteFull makes the node answer no caller of a port whose application would not. To leave the port to the
// application instead would also give it the owner's requests, as soon as it has room.
func (d *driver) muteFull() {
	if d.pod.Backend.Name() == steal.NameProxy {
		return
	}
	var full []uint16
	for port, state := range d.ports {
		if d.isFull(state) {
			full = append(full, port.Number)
		}
	}
	slices.Sort(full)
	d.pod.Mute(full)
	for _, r := range d.portRoutes() {
		if state := d.ports[r.Port]; d.isFull(state) && time.Since(state.fullSince) > stallTime && !r.Wiretap {
			const text = "a pod's application has a full backlog on port %d, so your new connections wait for it too"
			d.pod.Warn(r.Target, forward.Warning{Message: fmt.Sprintf(text, r.Port.Number)})
		}
	}
}
