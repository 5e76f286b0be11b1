//go:build linux

package replica

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"trivet/internal/runtime/panics"
)

// Voter is a server that takes part in elections.
type Voter struct{ ID, Address string }

// A QueryTerm function returns the highest term that v has seen. It must verify the
// responder's ID, since addresses can be reused.
type QueryTerm func(ctx context.Context, v Voter) (term uint64, err error)

// A confirmer checks with a quorum that a term is still current.
//
// Raft's VerifyLeader may count the response to a heartbeat sent before the call.
// Here each query is sent after the round begins, so a quorum at the leader's term
// proves that no later leader had acknowledged a write by then. It is not safe for concurrent use.
type confirmer struct {
	self    string
	voters  func() []Voter
	term    func() uint64
	query   QueryTerm
	timeout time.Duration
}

var errDeposed = errors.New("a voter has a higher term")

var errNotVoter = errors.New("this server is not a voter")

// confirm queries all voters in parallel until a quorum, including this server,
// reports term.
func (c *confirmer) confirm(ctx context.Context, term uint64) error {
	voters := c.voters()
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	need, pending, votes := len(voters)/2+1, 0, 0
	responses := make(chan termResponse, len(voters))
	for _, v := range voters {
		if v.ID == c.self {
			votes++
			continue
		}
		pending++
		go func() {
			defer panics.Recover(func(err error) { responses <- termResponse{err: err} })
			t, err := c.query(ctx, v)
			responses <- termResponse{t, err}
		}()
	}
	var last error
	// Cancel and wait for the remaining queries.
	defer func() {
		cancel()
		for ; pending > 0; pending-- {
			<-responses
		}
	}()
	for votes < need && pending > 0 {
		a := <-responses
		pending--
		switch {
		case a.err != nil:
			last = a.err
		case a.term > term:
			return fmt.Errorf("%w: %d, not %d", errDeposed, a.term, term)
		case a.term == term:
			votes++
		default:
			// The voter has not seen this term and could still vote in it.
			last = fmt.Errorf("a voter is at term %d", a.term)
		}
	}
	if votes < need {
		return fmt.Errorf("%d of %d voters confirmed term %d: %w", votes, len(voters), term, cmp.Or(last, errNotVoter))
	}
	if now := c.term(); now != term {
		return fmt.Errorf("%w: %d, not %d", errDeposed, now, term)
	}
	return nil
}

type termResponse struct {
	term uint64
	err  error
}
