package carrier

import (
	"maps"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

// A client that loses two muxes within repeatWindow is refused for refusalTime, so that its callers
// reach the application instead of the same bug.
const repeatWindow, refusalTime = time.Minute, 10 * time.Second

var errHung = errs.New(codes.Unavailable, ReasonLost, "the node closed the tunnel after an internal error of trivet")

// A hungOwner records when a client's mux was last abandoned.
type hungOwner struct {
	at       time.Time
	repeated bool
}

func (b hungOwner) isRefused() bool { return b.repeated && time.Since(b.at) < refusalTime }

// MeasureSilence returns how long the least responsive mux has been silent. A mux that works is used ten
// times a second by its timers alone. elapsed is the time since the last call.
func (n *Node) MeasureSilence(elapsed time.Duration) (longest time.Duration) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, m := range n.muxes {
		m.silence += elapsed
		// The timers stop when the node closes.
		if responsive := m.responsive.Swap(false); responsive || n.ctx.Err() != nil {
			m.silence = 0
		}
		longest = max(longest, m.silence)
	}
	return longest
}

// AbandonSilent gives up the muxes whose silence is at least d, and returns their peers. Their spliced
// connections are reset, and their clients start new muxes. Go cannot end their goroutines, so Close may
// not return afterwards.
func (n *Node) AbandonSilent(d time.Duration) (peers []Peer) {
	n.mu.Lock()
	defer n.mu.Unlock()
	maps.DeleteFunc(n.hung, func(_ string, b hungOwner) bool { return time.Since(b.at) > repeatWindow })
	for _, m := range n.muxes {
		if m.silence < d {
			continue
		}
		peer := *m.peer.Load()
		_, repeated := n.hung[peer.Owner]
		n.hung[peer.Owner] = hungOwner{at: time.Now(), repeated: repeated}
		n.removeLocked(m)
		n.changed.Broadcast()
		m.abandon()
		peers = append(peers, peer)
	}
	return peers
}

// markResponsiveLocked records that m.mu is passed on. That does not count while a failed link is still
// attached, because a reader or writer that hangs makes the pings fail and then prevents every resumption.
func (m *mux) markResponsiveLocked() {
	if !m.responsive.Load() && (m.link == nil || m.link.err == nil) {
		m.responsive.Store(true)
	}
}

// lockUnlessAbandoned acquires m.mu for a caller that can do without the mux, and reports whether it has.
func (m *mux) lockUnlessAbandoned() bool {
	if m.client {
		m.mu.Lock()
		return true
	}
	if m.mu.TryLock() {
		return true
	}
	locked := make(chan struct{})
	go func() {
		m.mu.Lock()
		select {
		case locked <- struct{}{}:
		case <-m.abandoned.Done():
			m.mu.Unlock()
		}
	}()
	select {
	case <-locked:
		return true
	case <-m.abandoned.Done():
		return false
	}
}
