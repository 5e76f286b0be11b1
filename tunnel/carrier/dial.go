package carrier

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"time"

	"trivet/internal/auth/ticket"
	"trivet/internal/errs"
)

// MaxPaths is the number of attempts in one round of dialing.
const MaxPaths = 6

// dialStagger is the least head start of each attempt, as in RFC 8305.
const dialStagger = 250 * time.Millisecond

// ErrNoPath is returned by [ClientConfig.Dial] if it has no path for an attempt.
var ErrNoPath = errors.New("no path to the node")

// Optional marks an error of [ClientConfig.Dial] as that of a path that is often
// unavailable. It is reported only if there is no other.
func Optional(err error) error { return optionalError{err} }

type optionalError struct{ error }

func (e optionalError) Unwrap() error { return e.error }

// Ranks order the errors of a round by how well they explain its failure.
const (
	rankNoPath = iota
	rankOptional
	rankFailed
	rankRejected // by a relay
)

func errorRank(err error) int {
	switch {
	case errors.Is(err, ErrNoPath):
		return rankNoPath
	case errors.As(err, new(optionalError)):
		return rankOptional
	case errs.Reason(err) != ticket.ReasonRelay:
		return rankFailed
	}
	return rankRejected
}

// dialFastest races the paths to the node and returns the first that completes a TLS
// handshake. process selects a node process, or the active one if it is empty.
func (c *Client) dialFastest(process string) (*link, error) {
	ctx, cancel := context.WithTimeout(c.ctx, handshakeTimeout)
	defer cancel()
	cfg := c.cfg.TLS
	if process != "" {
		cfg = cfg.Clone()
		cfg.ServerName = process
	}
	race := &pathRace{client: c, tls: cfg, results: make(chan pathResult), bestErr: ErrNoPath}
	headStart := dialStagger
	if c.config.HeadStart != nil {
		headStart = max(headStart, c.config.HeadStart())
	}
	stagger := time.NewTicker(headStart)
	defer stagger.Stop()
	for untried := 0; untried < MaxPaths || race.running > 0; {
		if untried < MaxPaths {
			race.startAttempt(ctx, untried)
			untried++
			stagger.Reset(headStart)
		}
		select {
		case r := <-race.results:
			if r.err == nil {
				return r.link, nil
			}
			race.recordFailure(r)
		case <-stagger.C:
			race.retryFailed(ctx)
			if process == "" && errorRank(race.bestErr) > rankOptional {
				c.noteErr(race.bestErr)
			}
		case <-ctx.Done():
			return nil, fmt.Errorf("%w (%w)", race.bestErr, ctx.Err())
		}
	}
	return nil, race.bestErr
}

// A pathRace is the state of one round of dialing.
type pathRace struct {
	client  *Client
	tls     *tls.Config
	results chan pathResult

	// Only the goroutine of dialFastest accesses the remaining fields.
	running int
	failed  []int // retried in turn for as long as another attempt hangs
	bestErr error // the latest of the highest rank
}

type pathResult struct {
	attempt int
	link    *link
	err     error
}

// startAttempt dials a path in the background. ctx ends with the round.
func (r *pathRace) startAttempt(ctx context.Context, attempt int) {
	r.running++
	r.client.wg.Go(func() {
		l, err := r.client.dialPath(ctx, attempt, r.tls)
		select {
		case r.results <- pathResult{attempt: attempt, link: l, err: err}:
		case <-ctx.Done():
			if err == nil {
				l.conn.Close() // another attempt has won, or the round is over
			}
		}
	})
}

func (r *pathRace) recordFailure(result pathResult) {
	r.running--
	if errorRank(result.err) >= errorRank(r.bestErr) {
		r.bestErr = result.err
	}
	if !errors.Is(result.err, ErrNoPath) {
		// Unlike a missing path, a failed one may recover during the round.
		r.failed = append(r.failed, result.attempt)
	}
}

// retryFailed starts the attempt that failed longest ago, if there is one.
func (r *pathRace) retryFailed(ctx context.Context) {
	if len(r.failed) > 0 {
		r.startAttempt(ctx, r.failed[0])
		r.failed = r.failed[1:]
	}
}

// noteErr makes err available to Err before the round has ended, which takes long if
// a path hangs.
func (c *Client) noteErr(err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.lastErr = err
}

func (c *Client) dialPath(ctx context.Context, attempt int, cfg *tls.Config) (*link, error) {
	conn, path, err := c.config.Dial(ctx, attempt)
	if err != nil {
		return nil, err
	}
	stop := context.AfterFunc(ctx, func() { conn.Close() })
	l, err := handshakeTLS(newBatchConn(conn), tls.Client, cfg)
	if !stop() {
		err = context.Cause(ctx)
	}
	if err != nil {
		conn.Close()
		return nil, fmt.Errorf("TLS handshake via %s: %w", path, err)
	}
	if early, ok := conn.(*ticket.EarlyConn); ok {
		l.conn.socket = newSocket(early.Conn) // the wrapper would hide the descriptor
	}
	l.path = path
	return l, nil
}
