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

// readBacklog returns the application's listeners on a port, and records how many more connections they would take.
func (d *driver) readBacklog(port forward.Port) ([]sockdiag.Socket, error) {
	record := d.pod.Admission.StartReading(port.Number)
	listeners, err := d.listListeners(port)
	if err != nil {
		return nil, err
	}
	state, isFull := d.ports[port], false
	if len(listeners) > 0 {
		fullest := slices.MinFunc(listeners, func(a, b sockdiag.Socket) int { return a.Room() - b.Room() })
		record(int(fullest.Backlog), fullest.Room())
		isFull = fullest.Room() == 0
	}
	switch {
	case state == nil:
	case !isFull:
		state.fullSince = time.Time{}
	case state.fullSince.IsZero():
		state.fullSince = time.Now()
	}
	return listeners, nil
}

func (d *driver) isFull(state *portState) bool {
	return state != nil && d.followsListeners(state.mode) && !state.fullSince.IsZero()
}

// limitCallers makes the node answer no caller of a port whose application would not. To leave the port to the
// application instead would also give it the owner's requests, as soon as it has room.
func (d *driver) limitCallers() {
	if d.pod.Backend.Name() == steal.NameProxy {
		return
	}
	var limited []uint16
	hasOthers := false
	for port, state := range d.ports {
		switch {
		case state.unheard, !state.mode.steals(), port.Protocol != steal.TCP:
		case d.followsListeners(state.mode):
			limited = append(limited, port.Number)
		default:
			hasOthers = true
		}
	}
	d.pod.Admission.Limit(limited, hasOthers)
	for _, r := range d.portRoutes() {
		if state := d.ports[r.Port]; d.isFull(state) && time.Since(state.fullSince) > stallTime && !r.Wiretap {
			const text = "a pod's application has a full backlog on port %d, so your new connections wait for it too"
			d.pod.Warn(r.Target, forward.Warning{Message: fmt.Sprintf(text, r.Port.Number)})
		}
	}
}
