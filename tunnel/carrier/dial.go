package carrier

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"time"
)

// MaxPaths is the number of attempts in one round of dialing.
const MaxPaths = 6

// dialStagger is the head start of each attempt, as in RFC 8305.
const dialStagger = 250 * time.Millisecond

// ErrNoPath is returned by [ClientConfig.Dial] if it has no path for an attempt.
var ErrNoPath = errors.New("no path to the node")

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
	type result struct {
		attempt int
		link    *link
		err     error
	}
	results := make(chan result)
	running := map[int]bool{}
	lastErr := ErrNoPath
	for n := 0; n < MaxPaths || len(running) > 0; n++ {
		// After the first round, failed paths are retried for as long as another hangs.
		if attempt := n % MaxPaths; !running[attempt] {
			running[attempt] = true
			c.wg.Go(func() {
				l, err := c.dialPath(ctx, attempt, cfg)
				select {
				case results <- result{attempt, l, err}:
				case <-ctx.Done():
					if err == nil {
						l.conn.Close()
					}
				}
			})
		}
		for next := time.After(dialStagger); next != nil; {
			select {
			case r := <-results:
				if r.err == nil {
					return r.link, nil
				}
				if !errors.Is(r.err, ErrNoPath) {
					lastErr = r.err
				}
				if delete(running, r.attempt); n < MaxPaths-1 || len(running) == 0 {
					next = nil
				}
			case <-next:
				next = nil
			case <-ctx.Done():
				return nil, fmt.Errorf("%w (%w)", lastErr, ctx.Err())
			}
		}
	}
	return nil, lastErr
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
	l.path = path
	return l, nil
}
