package serverpool

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/timing/retry"
	"trivet/internal/timing/tick"
)

// stableAfter is how long a connection or stream must last to reset its backoff.
const stableAfter = time.Second

// dialStagger is the default of Config.DialStagger.
const dialStagger = time.Second

// minRefusalBackoff is the pause after the first error with [ReasonFull].
const minRefusalBackoff = 2 * time.Second

// An outage is a period in which no server is reachable.
type outage struct {
	since    time.Time
	err      *errs.Error
	rejected bool // every handshake was rejected, so waiting will not help
}

// run maintains p.current until the pool is closed.
func (p *Pool) run() {
	var backoff retry.Backoff
	refused := retry.Backoff{Min: minRefusalBackoff, Max: MaxRefusalBackoff}
	var last *server
	for delay := time.Duration(0); retry.Sleep(p.ctx, delay) == nil; delay += p.ReconnectDelay() {
		conn, failures := p.connectAny(last)
		if conn == nil {
			p.recordOutage(failures)
			delay = backoff.Next()
			if slices.ContainsFunc(failures, isFull) {
				delay = refused.Next() // each attempt costs a crowded server a handshake
			}
			continue
		}
		start := time.Now()
		last = p.useAsCurrent(conn).server
		refused.Reset()
		delay = backoff.Next()
		if time.Since(start) > stableAfter {
			backoff.Reset()
			delay = 0
		}
	}
}

func isFull(err error) bool { return errs.Reason(err) == ReasonFull }

// connectAny dials the servers in turn, starting after last, and moves on when a dial
// fails or is slow. It settles for an unhealthy server only if no healthy one
// responds. Learned addresses come last, unless last is a learned address. If it returns nil, it also
// returns one error per configured address.
func (p *Pool) connectAny(last *server) (*Conn, []error) {
	untried, slowdown := p.rotation(last), p.getSlowdown()
	if slowdown > 0 {
		// The nodes of a lost server would otherwise all move to the same one.
		rand.Shuffle(len(untried), func(i, j int) { untried[i], untried[j] = untried[j], untried[i] })
	}
	r := &dialRound{
		pool:     p,
		untried:  untried,
		results:  make(chan dialResult, len(untried)),
		answered: make(map[*server]bool),
		failures: make(map[string]error),
	}
	if last != nil && last.learned {
		r.learned = p.dialLearned()
	}
	// In a large cluster, a slow dial more likely means a busy server than a dead one.
	headStart := p.cfg.DialStagger + slowdown
	began, stagger := time.Now(), time.NewTicker(headStart)
	defer stagger.Stop()
	// Redials do not extend the round beyond the first dial of every server.
	for len(r.answered) < len(p.servers) {
		awaitsFirstDial := last == nil && len(r.answered) == 0 && len(r.untried) < len(p.servers)
		patient := awaitsFirstDial && p.cfg.Patience != nil && time.Since(began) < p.cfg.Patience()
		if len(r.untried) > 0 && !patient {
			r.start(r.untried[0])
			r.untried = r.untried[1:]
			stagger.Reset(headStart)
		}
		if conn := r.awaitEvent(stagger.C); conn != nil {
			return conn, nil
		}
	}
	var ordered []error
	for _, addr := range p.cfg.Servers {
		ordered = append(ordered, r.failures[addr])
	}
	return cmp.Or(<-p.dialLearned(), r.fallback), ordered
}

// A dialRound is the state of one call to connectAny.
type dialRound struct {
	pool    *Pool
	results chan dialResult
	learned <-chan *Conn // the result of dialing the learned addresses, or nil

	untried  []*server
	answered map[*server]bool // a dial has ended, with or without success
	failed   []*server        // to be dialed again
	failures map[string]error // by address
	fallback *Conn            // the first connection to an unhealthy server
}

type dialResult struct {
	server *server
	*dialAttempt
}

// start dials s in the background.
func (r *dialRound) start(s *server) {
	a := s.startDial()
	r.pool.wg.Go(func() {
		<-a.done
		r.results <- dialResult{s, a}
	})
}

// awaitEvent handles the next result of a dial or tick of stagger. It returns the connection that ends the
// round, or nil.
func (r *dialRound) awaitEvent(stagger <-chan time.Time) *Conn {
	select {
	case result := <-r.results:
		r.answered[result.server] = true
		if result.err == nil {
			return r.consider(result.conn)
		}
		r.recordFailure(result.server, result.err)
	case conn := <-r.learned:
		r.learned = nil
		if conn != nil {
			return r.consider(conn)
		}
	case <-stagger:
		if len(r.untried) == 0 {
			r.learned = r.pool.dialLearned()
			if r.fallback != nil {
				return cmp.Or(<-r.learned, r.fallback)
			}
		}
		// While one dial hangs, another address may recover.
		for _, s := range r.failed {
			r.start(s)
		}
		r.failed = nil
	}
	return nil
}

// consider returns conn if its server is healthy. Otherwise it returns nil, and conn may become the fallback.
func (r *dialRound) consider(conn *Conn) *Conn {
	if conn.serving.Load() {
		return conn
	}
	r.fallback = cmp.Or(r.fallback, conn)
	return nil
}

func (r *dialRound) recordFailure(s *server, err error) {
	r.failed = append(r.failed, s)
	// A rejection explains more than any later error of the same address.
	if !isHandshakeRejection(r.failures[s.addr]) {
		r.failures[s.addr] = fmt.Errorf("%s: %w", s.addr, err)
	}
}

// useAsCurrent makes conn the current connection. It returns the current connection when that is retired.
func (p *Pool) useAsCurrent(conn *Conn) *Conn {
	p.setCurrent(conn)
	for {
		select {
		case <-conn.Retired():
			if p.ctx.Err() == nil {
				p.failovers.Add(1)
				p.cfg.Logger.Warn("server connection lost; failing over",
					"server", conn.Server, "address", conn.Address, "err", conn.Cause())
			}
			return conn
		case <-tick.After(p.checkInterval()):
		}
		if !conn.serving.Load() {
			p.seekServing(conn)
		} else if next := p.closeUnused(conn); next != conn {
			conn = next
			p.setCurrent(conn)
		}
	}
}

// seekServing retires conn, whose server is not serving, if another server is.
func (p *Pool) seekServing(conn *Conn) {
	// An election is usually over before the nodes of a large cluster have all looked for another server.
	if delay := p.ReconnectDelay(); delay > 0 && (retry.Sleep(conn.active, delay) != nil || conn.serving.Load()) {
		return
	}
	// Without a leader no server serves, and moving would break the streams for nothing.
	if other, _ := p.connectAny(conn.server); other != nil && other != conn && other.serving.Load() {
		conn.retire(errs.Errorf(codes.Unavailable, "server %s is not serving", conn))
	}
}

func (p *Pool) setCurrent(conn *Conn) {
	p.cfg.Logger.Info("connected to server", "server", conn.Server, "address", conn.Address)
	p.update(func() { p.current, p.outage = conn, nil })
}

// recordOutage publishes the result of a round in which every dial failed.
func (p *Pool) recordOutage(failures []error) {
	if p.ctx.Err() != nil {
		return
	}
	next := newOutage(failures, p.listLearnedFailures())
	var prev *outage
	p.update(func() {
		if prev = p.outage; prev != nil {
			next.since = prev.since
		}
		p.outage = next
	})
	if prev == nil || prev.err.Reason != next.err.Reason || prev.err.Hint != next.err.Hint {
		p.cfg.Logger.Warn("manager unreachable; retrying", "err", next.err, "hint", next.err.Hint)
	}
}

// newOutage summarizes the dial errors of the configured and learned addresses.
func newOutage(failures, learned []error) *outage {
	o := &outage{since: time.Now(), rejected: true}
	var messages []string
	var hint string
	for _, err := range failures {
		o.rejected = o.rejected && isHandshakeRejection(err)
		messages = append(messages, err.Error())
		hint = cmp.Or(hint, errs.From(err).Hint)
	}
	if o.rejected {
		first := errs.From(failures[0])
		o.err = errs.New(first.Code, first.Reason, "connect to %w", failures[0]).WithHint("%s", first.Hint)
		return o
	}
	for _, err := range learned {
		messages, hint = append(messages, err.Error()), cmp.Or(hint, errs.From(err).Hint)
	}
	summary := "no server can be reached"
	if len(messages) == 1 {
		summary = "the server cannot be reached" // a pool for one server knows nothing of other servers
	}
	o.err = errs.New(codes.Unavailable, ReasonNoServer, "%s: %s", summary, strings.Join(messages, "; ")).
		WithHint("%s", cmp.Or(hint, "check that the servers are running and that the addresses are correct (trivet context list)"))
	return o
}

// isHandshakeRejection reports whether one side rejected the other's
// certificate or protocol.
func isHandshakeRejection(err error) bool {
	code := errs.Code(err)
	return code == codes.Unauthenticated || code == codes.PermissionDenied || errs.Reason(err) == pki.ReasonProtocol
}
