//go:build linux

package forward

import (
	"cmp"
	"errors"
	"maps"
	"math"
	"net"
	"slices"
	"sync"
	"time"

	"trivet/internal/sys/sockutil"
)

const (
	// busyTime is how long a port has no limit after its application was seen to accept many callers. The
	// node's readings lag behind such an application, so a limit would turn away callers that it would take.
	busyTime = 100 * time.Millisecond
	// reserveTime is how long a place in the application's backlog is reserved for a new caller. By then, the
	// caller is in the backlog unless that is full.
	reserveTime = 100 * time.Millisecond
	// unlimited is a backlog that the kernel lowers to its own maximum.
	unlimited = math.MaxInt32
)

// An Admission lets no more callers connect to the node than the application's listeners would take, because
// a load balancer tries another pod only if it cannot connect. The kernel completes a handshake before the node
// sees it, so an Admission gives the node's listener the backlog that the application has left. It makes the
// listener ignore the callers of a port that has none left.
type Admission struct {
	pod *Pod

	// mu guards the remaining fields. It is also held while a connection is taken from the application,
	// because that replaces the listener's filter.
	mu sync.Mutex
	// ports has the ports that are limited.
	ports map[uint16]*appBacklog
	// hasOthers is set if the listener also serves ports without a limit.
	hasOthers bool
	// muted and backlog are the listener's settings. A backlog of zero means that they are unknown, as
	// they are after another process has used the listener.
	muted   []uint16
	backlog int
}

// appBacklog is what is known about the application's backlog at one port.
type appBacklog struct {
	// room is the number of free places at the last reading.
	room int
	// dials counts the node's dials, and dialsRead those that the last reading includes.
	dials, dialsRead int
	// reserved counts the callers that the node has accepted, and not yet given to anyone.
	reserved  int
	busyUntil time.Time
}

// countFree returns how many more callers may connect.
func (b *appBacklog) countFree(now time.Time) int {
	if b.room > 0 && now.Before(b.busyUntil) {
		return unlimited
	}
	return b.room - (b.dials - b.dialsRead) - b.reserved
}

// StartReading must be called before the application's backlog at port is read. The function that it returns
// takes the backlog's size and its free places, and limits the port from then on.
func (a *Admission) StartReading(port uint16) (record func(size, room int)) {
	a.mu.Lock()
	defer a.mu.Unlock()
	b := cmp.Or(a.ports[port], new(appBacklog))
	dials := b.dials
	return func(size, room int) {
		a.mu.Lock()
		defer a.mu.Unlock()
		accepted := (dials - b.dialsRead) + (room - b.room)
		if a.ports[port] != nil && accepted > size/2 {
			b.busyUntil = time.Now().Add(busyTime)
		}
		b.room, b.dialsRead = room, dials
		a.ports[port] = b
	}
}

// Limit applies the readings of the given ports, and lifts the limits of all others. hasOthers says that
// some of those are redirected too.
func (a *Admission) Limit(ports []uint16, hasOthers bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.hasOthers = hasOthers
	maps.DeleteFunc(a.ports, func(port uint16, _ *appBacklog) bool { return !slices.Contains(ports, port) })
	a.apply()
}

// A reservation is the place that a new caller may need in the application's backlog.
type reservation struct {
	admission *Admission
	backlog   *appBacklog
	timer     *time.Timer
}

// reserve returns nil if port has no limit.
func (a *Admission) reserve(port uint16) *reservation {
	a.mu.Lock()
	defer a.mu.Unlock()
	b := a.ports[port]
	if b == nil {
		return nil
	}
	b.reserved++
	a.apply()
	r := &reservation{admission: a, backlog: b}
	r.timer = time.AfterFunc(reserveTime, r.free)
	return r
}

// release ends the reservation, unless r is nil or it has ended.
func (r *reservation) release() {
	if r != nil && r.timer.Stop() {
		r.free()
	}
}

func (r *reservation) free() {
	r.admission.mu.Lock()
	defer r.admission.mu.Unlock()
	r.backlog.reserved--
	r.admission.apply()
}

// noteDial asks for a new reading once the node's dials may have used half of the room. A long backlog is thus
// seldom read, and one that is nearly full after each dial.
func (a *Admission) noteDial(port uint16) {
	a.mu.Lock()
	defer a.mu.Unlock()
	b := a.ports[port]
	if b == nil {
		return
	}
	b.dials++
	if b.dials-b.dialsRead >= b.room/2 {
		signal(a.pod.CheckListeners)
	}
}

// lendListener runs f, which may replace the listener's filter.
func (a *Admission) lendListener(f func()) {
	a.mu.Lock()
	defer a.mu.Unlock()
	f()
	if len(a.muted) > 0 {
		a.backlog = 0
		a.apply()
	}
}

// apply brings the listener's settings up to date. All ports share its backlog, which must have room for the
// callers of each. The caller must hold a.mu.
func (a *Admission) apply() {
	if a.pod.yielded.Load() {
		return // the listener is the next process's
	}
	var muted []uint16
	backlog, now := 0, time.Now()
	for port, b := range a.ports {
		if free := b.countFree(now); free > 0 {
			backlog = min(backlog+free, unlimited)
		} else {
			muted = append(muted, port)
		}
	}
	slices.Sort(muted)
	if a.hasOthers || backlog == 0 {
		backlog = unlimited
	}

	ln := a.pod.Backend.Listener()
	var muteErr, backlogErr error
	if a.backlog == 0 || !slices.Equal(muted, a.muted) {
		muteErr = sockutil.Mute(ln, muted)
	}
	if backlog != a.backlog {
		backlogErr = sockutil.SetBacklog(ln, backlog)
	}
	a.muted, a.backlog = muted, backlog
	if err := cmp.Or(muteErr, backlogErr); err != nil && !errors.Is(err, net.ErrClosed) {
		a.pod.Logger.Warn("failed to limit the listener; retrying", "err", err)
		a.backlog = 0
	}
}
