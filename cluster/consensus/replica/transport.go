//go:build linux

package replica

import (
	"errors"
	"io"
	"sync"
	"syscall"
	"time"

	"github.com/hashicorp/raft"
)

// transport adds retries to Raft's election RPCs.
//
// Raft notices that a pooled connection is dead only on use. It retries replication
// but requests each vote once, so a peer's restart could otherwise cost an
// election.
type transport struct {
	*raft.NetworkTransport
}

// RequestVote implements raft.Transport.
func (t transport) RequestVote(
	id raft.ServerID, target raft.ServerAddress, args *raft.RequestVoteRequest, resp *raft.RequestVoteResponse,
) error {
	return retryStale(resp, func(resp *raft.RequestVoteResponse) error {
		return t.NetworkTransport.RequestVote(id, target, args, resp)
	})
}

// RequestPreVote implements raft.WithPreVote.
func (t transport) RequestPreVote(
	id raft.ServerID, target raft.ServerAddress, args *raft.RequestPreVoteRequest, resp *raft.RequestPreVoteResponse,
) error {
	return retryStale(resp, func(resp *raft.RequestPreVoteResponse) error {
		return t.NetworkTransport.RequestPreVote(id, target, args, resp)
	})
}

// TimeoutNow implements raft.Transport.
func (t transport) TimeoutNow(
	id raft.ServerID, target raft.ServerAddress, args *raft.TimeoutNowRequest, resp *raft.TimeoutNowResponse,
) error {
	return retryStale(resp, func(resp *raft.TimeoutNowResponse) error {
		return t.NetworkTransport.TimeoutNow(id, target, args, resp)
	})
}

// staleConnWindow is how quickly a call must fail to be retried. Dead connections
// fail immediately.
const staleConnWindow = 500 * time.Millisecond

// retryStale retries call, without delay, often enough to exhaust the pool and dial
// a new connection. The RPC must be idempotent. Raft's decoder hides the cause of
// most errors, so only a refused connection counts as final.
func retryStale[R any](resp *R, call func(*R) error) error {
	began := time.Now()
	var err error
	for range transportPool + 1 {
		var r R
		if err = call(&r); err == nil {
			*resp = r
			return nil
		}
		if errors.Is(err, syscall.ECONNREFUSED) || time.Since(began) > staleConnWindow {
			break
		}
	}
	return err
}

// resendInterval is the delay between attempts to replicate to an unreachable server.
const resendInterval = 100 * time.Millisecond

// resendingTransport hides failures to replicate from Raft, whose backoff would leave a
// restarted server without entries for up to 10 s.
type resendingTransport struct {
	transport
	book *addressBook
	// withhold reports that the followers should replace this leader.
	withhold func() bool
	// installed maps a server's ID to the last installation that it confirmed.
	installed sync.Map
	// answered maps a server's ID to the time at which it last answered a heartbeat.
	answered sync.Map
}

// An installation is a snapshot at index that a follower stored in a leader's term.
type installation struct{ term, index uint64 }

// InstallSnapshot implements raft.Transport. It cannot send data again, so it reports a failure
// only once the server answers, which keeps the count of failures low.
func (t *resendingTransport) InstallSnapshot(
	id raft.ServerID, target raft.ServerAddress, args *raft.InstallSnapshotRequest, resp *raft.InstallSnapshotResponse, data io.Reader,
) error {
	err := t.transport.InstallSnapshot(id, target, args, resp, data)
	if err == nil && resp.Success {
		t.installed.Store(id, installation{term: args.Term, index: args.LastLogIndex})
	}
	for ended := time.Now(); err != nil && !t.hasAnsweredSince(id, ended) && t.isReplicating(id, args.Term); {
		time.Sleep(resendInterval)
	}
	return err
}

func (t *resendingTransport) hasAnsweredSince(id raft.ServerID, since time.Time) bool {
	at, ok := t.answered.Load(id)
	return ok && at.(time.Time).After(since)
}

// waiveCheck returns args without its previous entry if that is the end of a snapshot which
// the follower has just confirmed. A follower whose log is longer than the snapshot would
// compare with its log instead, refuse, and be sent the same snapshot without end. It still
// replaces the entries that conflict with the entries in args.
func (t *resendingTransport) waiveCheck(id raft.ServerID, args *raft.AppendEntriesRequest) *raft.AppendEntriesRequest {
	if last, _ := t.installed.Load(id); last != (installation{term: args.Term, index: args.PrevLogEntry}) {
		return args
	}
	waived := *args
	waived.PrevLogEntry, waived.PrevLogTerm = 0, 0
	// The follower's entries beyond these are unverified.
	waived.LeaderCommitIndex = min(args.LeaderCommitIndex, args.PrevLogEntry+uint64(len(args.Entries)))
	return &waived
}

// AppendEntries implements raft.Transport. It resends a request for as long as this
// server leads the request's term and the target is a member. Heartbeats fail as usual.
//
// It sends nothing while withhold is true, so that the followers elect another leader.
func (t *resendingTransport) AppendEntries(
	id raft.ServerID, target raft.ServerAddress, args *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse,
) error {
	heartbeat := args.PrevLogEntry == 0 && len(args.Entries) == 0
	sent := t.waiveCheck(id, args)
	t.waitWhileWithheld(id, args.Term)
	for attempt := 0; ; attempt++ {
		err := t.transport.AppendEntries(id, target, sent, resp)
		if err == nil && heartbeat {
			t.answered.Store(id, time.Now())
		}
		if err == nil || heartbeat {
			return err
		}
		if attempt >= transportPool { // earlier attempts may have used dead connections
			time.Sleep(resendInterval)
		}
		if !t.isReplicating(id, args.Term) {
			return err
		}
	}
}

// waitWhileWithheld blocks while withhold is true, unless this server stops replicating to id in term.
func (t *resendingTransport) waitWhileWithheld(id raft.ServerID, term uint64) {
	for t.withhold() && t.isReplicating(id, term) {
		time.Sleep(resendInterval)
	}
}

func (t *resendingTransport) isReplicating(id raft.ServerID, term uint64) bool {
	if _, err := t.book.ServerAddr(id); err != nil {
		return false
	}
	r := t.book.raft.Load()
	return r.State() == raft.Leader && r.CurrentTerm() == term
}
