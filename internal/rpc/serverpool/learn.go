package serverpool

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"
)

// MembersKey is the response header of health checks that lists the cluster's servers.
// Each value has the form ID@HOST:PORT.
const MembersKey = "trivet-members"

var errStillDialing = errors.New("no response yet")

// MembersChanged returns a channel that is closed when a server next joins, leaves or moves.
func (p *Pool) MembersChanged() <-chan struct{} {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.membersChanged.Next()
}

// learn records the values of MembersKey that arrived on conn.
func (p *Pool) learn(conn *Conn, members []string) {
	if len(members) == 0 {
		return
	}
	if err := p.cfg.Learned.add(listAddresses(members)); err != nil {
		p.cfg.Logger.Warn("failed to store the server list; it will be lost on exit", "err", err)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case p.members == nil:
		p.members = members
	case conn == p.current && !slices.Equal(members, p.members):
		p.members = members
		p.membersChanged.Broadcast()
	}
}

// listAddresses returns the addresses in the values of MembersKey.
func listAddresses(members []string) []string {
	addresses := make([]string, len(members))
	for i, member := range members {
		_, addresses[i], _ = strings.Cut(member, "@")
	}
	return addresses
}

// learnedServers returns a server for each learned address that is not configured.
func (p *Pool) learnedServers() []*server {
	var servers []*server
	p.mu.Lock()
	unused := slices.Clone(p.learned)
	for _, addr := range p.cfg.Learned.list() {
		if i := slices.IndexFunc(unused, func(s *server) bool { return s.addr == addr }); i >= 0 {
			servers = append(servers, unused[i])
			unused = slices.Delete(unused, i, i+1)
		} else if !slices.Contains(p.cfg.Servers, addr) {
			servers = append(servers, &server{pool: p, addr: addr, learned: true})
		}
	}
	p.learned = servers
	p.mu.Unlock()
	for _, s := range unused {
		s.closeData()
	}
	return servers
}

// dialLearned dials all learned addresses at once and sends the connections on the returned
// channel, the healthy ones first. The addresses may be unreachable from here, so the channel is
// closed when the dials are Config.DialStagger old. A later call picks up slower dials.
func (p *Pool) dialLearned() <-chan *Conn {
	servers := p.learnedServers()
	conns, unhealthy := make(chan *Conn, len(servers)), make(chan *Conn, len(servers))
	var dials sync.WaitGroup
	for _, s := range servers {
		a := s.startDial()
		dials.Go(func() {
			select {
			case <-a.done:
			case <-time.After(p.cfg.DialStagger - time.Since(a.started)):
			}
			if a.healthy() {
				conns <- a.conn
			} else if a.finished() && a.err == nil {
				unhealthy <- a.conn
			}
		})
	}
	p.wg.Go(func() {
		dials.Wait()
		if len(unhealthy) > 0 {
			conns <- <-unhealthy // the last survivor of a cluster can still say what has happened
		}
		close(conns)
	})
	return conns
}

func (a *dialAttempt) healthy() bool { return a.finished() && a.err == nil && a.conn.serving.Load() }

// nextLearned returns an open connection to a learned server other than that of prev, or
// nil. It starts dials for later calls but does not wait for them.
func (p *Pool) nextLearned(prev *Conn) *Conn {
	servers := p.learnedServers()
	i := slices.Index(servers, prev.server) + 1
	for _, s := range slices.Concat(servers[i:], servers[:i]) {
		if a := s.startDial(); a.healthy() && a.conn.Server != prev.Server {
			return a.conn
		}
	}
	return nil
}

// listLearnedFailures returns the latest dial error of each learned address.
func (p *Pool) listLearnedFailures() (failures []error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, s := range p.learned {
		if s.attempt != nil {
			failures = append(failures, fmt.Errorf("%s (learned): %w", s.addr, cmp.Or(s.attempt.err, errStillDialing)))
		}
	}
	return failures
}
