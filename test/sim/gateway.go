//go:build linux

package sim

import (
	"errors"
	"fmt"
	"time"

	"google.golang.org/protobuf/proto"

	"trivet/cluster/consensus/replica"
	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	// callTimeout is how long a server retries forwarding a write to the leader.
	callTimeout = 5 * time.Second
	// attemptTimeout bounds the wait for one response from the leader.
	attemptTimeout = 2 * time.Second
	retryDelay     = 50 * time.Millisecond
)

// reply receives the result of a write. After an error the outcome is unknown.
type reply func(res *commandv1.Result, err error)

var errUnknown = errors.New("unknown outcome")

// gateway accepts writes on a server and forwards them to the leader.
type gateway struct {
	s *server
	// next, low and open track the request numbers that the gateway assigns.
	next, low uint64
	open      map[uint64]bool
	proposals []*pendingProposal
	waiters   []*revisionWaiter
}

// pendingProposal is a write queued in the local batcher.
type pendingProposal struct {
	p     *replica.Proposal
	reply reply
}

// revisionWaiter is a callback that runs once the local state reaches a revision.
type revisionWaiter struct {
	revision uint64
	do       func()
}

func (g *gateway) reset(s *server) { *g = gateway{s: s, next: 1, low: 1, open: make(map[uint64]bool)} }

// call is a write in progress.
type call struct {
	g        *gateway
	boot     int // the server boot that accepted the write
	cmd      *commandv1.Command
	number   uint64 // 0 if the caller supplied the request ID
	deadline time.Duration
	tries    int
	done     bool
	reply    reply
}

// call submits cmd. It calls r exactly once unless the server crashes.
func (g *gateway) call(cmd *commandv1.Command, r reply) {
	c := &call{g: g, boot: g.s.boot, cmd: cmd, deadline: g.s.w.now + callTimeout, reply: r}
	if cmd.GetRequestId() == nil {
		c.number = g.next
		g.next++
		g.open[c.number] = true
		cmd.RequestId = &commandv1.RequestId{
			Writer: fmt.Sprintf("server/%s/boot%d", g.s.name, g.s.boot), Number: c.number, Lowest: g.lowest(),
			PayloadDigest: fmt.Append(nil, g.s.i, g.s.boot, c.number),
		}
	}
	c.try()
}

// lowest returns the lowest outstanding request number.
func (g *gateway) lowest() uint64 {
	for g.low < g.next && !g.open[g.low] {
		g.low++
	}
	return g.low
}

// try sends the write to the leader and retries on an error or timeout.
func (c *call) try() {
	s := c.g.s
	if c.done || !s.isRunning(c.boot) {
		return
	}
	if s.w.now > c.deadline {
		c.finish(nil, errUnknown)
		return
	}
	c.tries++
	try := c.tries
	leader := s.leader
	again := func() {
		if !c.done && c.tries == try {
			c.try()
		}
	}
	respond := func(res *commandv1.Result, err error) {
		switch {
		case c.done || !s.isRunning(c.boot) || (err != nil && c.tries != try):
		case err != nil:
			s.after(retryDelay, again)
		default:
			c.finish(res, nil)
		}
	}
	cmd := proto.CloneOf(c.cmd)
	switch leader {
	case nil:
		s.after(retryDelay, again)
	case s:
		c.g.proposeLocal(cmd, respond)
		s.after(attemptTimeout, again)
	default:
		s.send(leader, 10*time.Millisecond, func() {
			leader.gateway.proposeLocal(cmd, func(res *commandv1.Result, err error) {
				leader.send(s, 10*time.Millisecond, func() { respond(res, err) })
			})
		})
		s.after(attemptTimeout, again)
		s.w.maybeCrash(s, 100)
	}
}

// proposeLocal proposes cmd on this server.
func (g *gateway) proposeLocal(cmd *commandv1.Command, r reply) {
	p, err := g.s.propose([]*commandv1.Command{cmd})
	if err != nil {
		r(nil, err)
		return
	}
	g.s.w.countMoment()
	g.proposals = append(g.proposals, &pendingProposal{p, r})
}

// completeProposals delivers the results of finished proposals.
func (g *gateway) completeProposals() {
	kept := g.proposals[:0]
	var ended []*pendingProposal
	for _, x := range g.proposals {
		if isClosed(x.p.Done()) {
			ended = append(ended, x)
		} else {
			kept = append(kept, x)
		}
	}
	clear(g.proposals[len(kept):])
	g.proposals = kept
	for _, x := range ended {
		results, err := x.p.Outcome()
		if err != nil {
			x.reply(nil, err)
			continue
		}
		x.reply(results[0], nil)
	}
}

// finish replies to the caller once the write is visible in the local state.
func (c *call) finish(res *commandv1.Result, err error) {
	c.done = true
	delete(c.g.open, c.number)
	if err != nil {
		c.g.s.w.counts.Unknown++
		c.reply(nil, err)
		return
	}
	c.g.afterRevision(res.GetRevision(), func() { c.reply(res, nil) })
}

// read calls do once the local state has every write that was acknowledged before. It does not retry, and needs a leader.
func (g *gateway) read(do func()) {
	s, leader := g.s, g.s.leader
	s.w.countMoment()
	s.send(leader, 10*time.Millisecond, func() {
		if !leader.isServing() {
			return
		}
		s.w.countMoment()
		revision := leader.machine.Root().Revision()
		leader.send(s, 10*time.Millisecond, func() { g.afterRevision(revision, do) })
	})
}

func (g *gateway) afterRevision(revision uint64, do func()) {
	if g.s.machine.Root().Revision() >= revision {
		do()
		return
	}
	g.waiters = append(g.waiters, &revisionWaiter{revision, do})
}

func (g *gateway) notifyApplied(revision uint64) {
	kept := g.waiters[:0]
	var ready []func()
	for _, x := range g.waiters {
		if x.revision <= revision {
			ready = append(ready, x.do)
		} else {
			kept = append(kept, x)
		}
	}
	clear(g.waiters[len(kept):])
	g.waiters = kept
	for _, do := range ready {
		do()
	}
}

// proposeInternal proposes cmd without a request ID and calls finished afterwards,
// regardless of the outcome.
func (g *gateway) proposeInternal(cmd *commandv1.Command, finished func()) {
	cmd.Version = fsm.CommandVersion
	g.proposeLocal(cmd, func(*commandv1.Result, error) { g.s.afterRandom(10*time.Millisecond, finished) })
}

// register writes the server's row, which discards the deduplication records of its
// previous boots.
func (s *server) register() {
	s.registered = false
	row, _ := s.machine.Root().Server(s.log.id)
	seen := row.GetModifyRevision()
	s.gateway.call(&commandv1.Command{
		Version: fsm.CommandVersion, Identity: s.identity(),
		Op: &commandv1.Command_PutServer{PutServer: &commandv1.PutServer{IfModifyRevision: &seen, Server: &commandv1.ServerRow{
			Id: s.log.id, Name: s.name, Address: s.name + ":7400", BootId: fmt.Sprintf("boot%d", s.boot),
			CommandVersion: fsm.CommandVersion, StartedAt: s.wall(),
		}}},
	}, func(res *commandv1.Result, err error) {
		s.registered = err == nil && res.GetCode() == commandv1.Code_CODE_OK
		if !s.registered {
			s.after(time.Second, s.register)
		}
	})
}

// touch forwards a keepalive, retrying until a leader responds, and passes done
// whether the session exists.
func (g *gateway) touch(session string, done func(known bool)) {
	s, boot, finished := g.s, g.s.boot, false
	respond := func(known bool) {
		if !finished && s.isRunning(boot) {
			finished = true
			done(known)
		}
	}
	switch leader := s.leader; leader {
	case nil:
	case s:
		g.handleTouch(session, respond)
	default:
		s.send(leader, 10*time.Millisecond, func() {
			leader.gateway.handleTouch(session, func(known bool) {
				leader.send(s, 10*time.Millisecond, func() { respond(known) })
			})
		})
	}
	s.after(s.w.net.between(attemptTimeout/20, attemptTimeout), func() {
		if !finished {
			finished = true
			g.touch(session, done)
		}
	})
}

// handleTouch passes a keepalive to the local actor tree. It responds only after a
// quorum has subsequently confirmed this server's leadership.
func (g *gateway) handleTouch(session string, respond func(known bool)) {
	s := g.s
	t := s.activeTree()
	if t == nil {
		return
	}
	known := t.Touch(session, time.Time{})
	if s.w.Inject == SkipLeaderCheck {
		respond(known)
		return
	}
	s.after(s.w.delay(5*time.Millisecond), func() {
		if s.hasQuorum() {
			respond(known)
		}
	})
}
