//go:build linux

package replica

import (
	"time"

	"trivet/internal/runtime/panics"
)

const barrierTimeout = 30 * time.Second

// Leadership returns an ordered channel of leadership gains and losses. A term that
// ends before its gain is received is omitted. Close closes the channel.
func (r *Replica) Leadership() <-chan Leadership { return r.leadership }

// monitor converts Raft's notifications to Leadership events. Raft blocks when its
// channel is full, so barriers run on separate goroutines.
func (r *Replica) monitor() {
	var (
		barrier    chan uint64
		leaderTerm = r.term.Load() // not 0 only after a panic
		leads      bool            // according to Raft
		queue      []Leadership    // at most one loss followed by one gain
	)
	// reset ends the previous leadership, invalidates its barrier, and begins to establish the next.
	reset := func() {
		barrier = nil
		if leaderTerm != 0 {
			queue = queueLoss(queue, leaderTerm)
			leaderTerm = 0
			r.term.Store(0)
		}
		if leads {
			barrier = make(chan uint64, 1)
			r.barriers.Add(1)
			go r.establish(r.raft.CurrentTerm(), barrier)
		}
	}
	for {
		var out chan<- Leadership
		var head Leadership
		if len(queue) > 0 {
			out, head = r.leadership, queue[0]
		}
		select {
		case <-r.stop:
			close(r.leadership)
			return
		case out <- head:
			queue = queue[1:]
		case leads = <-r.notify:
			reset()
		case <-r.haltChanged:
			reset()
		case term := <-barrier:
			barrier = nil
			if term != 0 {
				leaderTerm = term
				r.term.Store(term)
				queue = append(queue, Leadership{Established: true, Term: term})
			}
		}
	}
}

// queueLoss queues the loss of term, or cancels its gain if that is still
// undelivered.
func queueLoss(queue []Leadership, term uint64) []Leadership {
	if n := len(queue); n > 0 && queue[n-1].Established {
		return queue[:n-1]
	}
	return append(queue, Leadership{Term: term})
}

// establish waits for a barrier and sends term, or 0 if leadership was lost or the replica is halted.
func (r *Replica) establish(term uint64, result chan<- uint64) {
	defer r.barriers.Done()
	defer panics.Recover(nil) // the term is then never established, which the probes of health find
	err := r.raft.Barrier(barrierTimeout).Error()
	switch {
	case err != nil:
		r.cfg.Logger.Warn("leadership was lost before it was established", "term", term, "err", err)
		result <- 0
	case r.raft.CurrentTerm() != term || !r.IsLeader():
		result <- 0
	default:
		result <- term
	}
}
