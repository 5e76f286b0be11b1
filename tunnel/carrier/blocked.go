package carrier

import (
	"maps"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

const (
	// BlockedAfter is how long a node's mux may be unresponsive. Its timers alone use it ten times a second.
	BlockedAfter = 1500 * time.Millisecond
	// A client that loses two muxes within repeatWindow is refused for refusalTime, so that its callers
	// reach the application instead of the same bug.
	repeatWindow, refusalTime = time.Minute, 10 * time.Second
)

var errBlocked = errs.New(codes.Unavailable, ReasonLost, "the node closed the tunnel after an internal error of trivet")

// A blockedOwner records when a client's mux was last abandoned.
type blockedOwner struct {
	at       time.Time
	repeated bool
}

func (b blockedOwner) isRefused() bool { return b.repeated && time.Since(b.at) < refusalTime }

// AbandonBlocked gives up the muxes that have been unresponsive for [BlockedAfter], and returns their peers.
// Their spliced connections are reset, and their clients start new muxes. Go cannot end their goroutines, so
// Close may not return afterwards. elapsed is the time since the last call. Calls must not overlap.
func (n *Node) AbandonBlocked(elapsed time.Duration) (peers []Peer) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.ctx.Err() != nil {
		return nil // the timers have stopped
	}
	maps.DeleteFunc(n.blocked, func(_ string, b blockedOwner) bool { return time.Since(b.at) > repeatWindow })
	for _, m := range n.muxes {
		m.blockedFor += elapsed
		if responsive := m.responsive.Swap(false); responsive {
			m.blockedFor = 0
		}
		if m.blockedFor < BlockedAfter {
			continue
		}
		peer := *m.peer.Load()
		_, repeated := n.blocked[peer.Owner]
		n.blocked[peer.Owner] = blockedOwner{at: time.Now(), repeated: repeated}
		n.removeLocked(m)
		n.changed.notify()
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
