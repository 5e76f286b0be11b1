package actors

import "sync"

// Attachment counts the streams of one session on one server.
type Attachment struct {
	SessionID string
	// DialStreams can carry dial requests to the peer. WatchStreams are all other streams.
	DialStreams, WatchStreams int
	// EndedByPeer reports that the peer closed its last stream, as opposed to a
	// server drain or a lost connection. It applies only if both counts are zero.
	EndedByPeer bool
}

// streams returns the total number of streams.
func (a Attachment) streams() int { return max(a.DialStreams, 0) + max(a.WatchStreams, 0) }

// attachmentEvents holds the callbacks of an attachments table. They are called in
// order, with the table's lock held.
type attachmentEvents struct {
	// Attached is called when the session has a stream on any server.
	Attached func(sessionID string)
	// Ended is called when the peer closes its last stream in the cluster.
	Ended func(sessionID string)
	// Detached is called when the session is left without streams. seen reports whether a live
	// server has just seen the last stream end.
	Detached func(sessionID string, seen bool)
	// Owner is called when the session gains its first dial stream or loses its last.
	Owner func(sessionID string)
	// Exists reports whether the session is in the replicated state.
	Exists func(sessionID string) bool
}

// attachments aggregates the servers' stream reports. It is soft state, which the
// servers resend to every new leader. It is safe for concurrent use.
type attachments struct {
	clock  *clock
	events attachmentEvents

	mu       sync.Mutex
	servers  map[string]*serverReport // guarded by mu
	sessions map[string]*presence     // guarded by mu
}

// serverReport holds the streams reported by one server.
type serverReport struct {
	boot string
	// synced is false before the first report and after the server is dropped. Stream
	// closures in the next full report are then of unknown age and are ignored.
	synced bool
	held   map[string]heldStreams
}

// heldStreams counts one session's streams on one server. An entry without streams
// records that the closure by the peer has been handled.
type heldStreams struct {
	dial, watch int
	ended       bool
}

// presence counts one session's streams on all servers.
type presence struct {
	dial, watch int
	since       instant // when dial last became or stopped being zero
	closed      bool    // see owner.Closed
	// dialChanged is when a DialStreamID of this client last appeared or went away.
	dialChanged instant
}

func newAttachments(c *clock, ev attachmentEvents) *attachments {
	return &attachments{
		clock:    c,
		events:   ev,
		servers:  make(map[string]*serverReport),
		sessions: make(map[string]*presence),
	}
}

// set applies a server's report. If full is set, sessions that it omits have no
// streams on that server.
func (t *attachments) set(server, boot string, full bool, atts []Attachment) {
	t.mu.Lock()
	defer t.mu.Unlock()
	r := t.servers[server]
	if r != nil && r.boot != boot {
		t.clear(r) // the server restarted, so its streams are gone
		r = nil
	}
	if r == nil {
		r = &serverReport{boot: boot, held: make(map[string]heldStreams)}
		t.servers[server] = r
	}
	if full {
		named := make(map[string]struct{}, len(atts))
		for _, a := range atts {
			named[a.SessionID] = struct{}{}
		}
		for id := range r.held {
			if _, ok := named[id]; !ok {
				t.apply(r, Attachment{SessionID: id}, false)
			}
		}
	}
	// A server's first full report may describe closures of any age.
	fresh := r.synced || !full
	for _, a := range atts {
		t.apply(r, a, fresh)
	}
	r.synced = true
}

// drop discards the streams of an unreachable server. It never shortens a session's
// deadline.
func (t *attachments) drop(server string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if r := t.servers[server]; r != nil {
		t.clear(r)
		r.synced = false
	}
}

// clear removes all streams in a report.
func (t *attachments) clear(r *serverReport) {
	for id, h := range r.held {
		t.apply(r, Attachment{SessionID: id, EndedByPeer: h.ended}, false)
	}
}

// apply replaces one session's streams in r. fresh reports whether the server has
// just observed the change.
func (t *attachments) apply(r *serverReport, a Attachment, fresh bool) {
	id := a.SessionID
	before := r.held[id]
	after := heldStreams{dial: max(a.DialStreams, 0), watch: max(a.WatchStreams, 0)}
	after.ended = a.EndedByPeer && a.streams() == 0
	if after.ended && !t.events.Exists(id) {
		after.ended, fresh = false, false // the entry would leak
	}
	if after == (heldStreams{}) {
		delete(r.held, id) // nothing to remember
	} else {
		r.held[id] = after
	}

	p := t.sessions[id]
	if p == nil {
		p = &presence{}
		t.sessions[id] = p
	}
	had, wasAttached := p.dial > 0, p.dial+p.watch > 0
	p.dial += after.dial - before.dial
	p.watch += after.watch - before.watch
	has := p.dial > 0
	if had != has {
		// A stream that was lost with its server says nothing about the peer.
		t.noteDialChange(id, p, had && fresh)
	}
	switch {
	case p.dial+p.watch > 0:
		t.events.Attached(id)
	case fresh && after.ended && !before.ended:
		// Once per closure, or a repeated report would move the deadline.
		t.events.Ended(id)
	}
	// A short stream can open and close between two reports.
	justClosed := fresh && !before.ended
	if p.dial+p.watch == 0 && (wasAttached || justClosed) {
		t.events.Detached(id, fresh)
	}
	t.sweep(id, p)
}

// noteDialChange records that id has got its first dial stream or lost its last. closed reports whether the
// peer closed it.
func (t *attachments) noteDialChange(id string, p *presence, closed bool) {
	p.since, p.closed = t.clock.now(), closed
	t.events.Owner(id)
	if client, ok := parseDialStream(id); ok && t.sessions[client] != nil {
		t.sessions[client].dialChanged = p.since
		t.events.Owner(client)
	}
}

// repeatAttached calls Attached if the session has a stream.
func (t *attachments) repeatAttached(id string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if p := t.sessions[id]; p != nil && p.dial+p.watch > 0 {
		t.events.Attached(id)
	}
}

// forget releases the entries of a deleted session.
func (t *attachments) forget(id string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, r := range t.servers {
		if h, ok := r.held[id]; ok && h.ended {
			delete(r.held, id)
		}
	}
	if p := t.sessions[id]; p != nil {
		t.sweep(id, p)
	}
}

// sweep deletes the entry of a session that has neither a row nor streams. While
// the row exists, the entry records when its owner disconnected.
func (t *attachments) sweep(id string, p *presence) {
	if p.dial == 0 && p.watch == 0 && !t.events.Exists(id) {
		delete(t.sessions, id)
	}
}

// owner returns the reachability of a session's peer.
func (t *attachments) owner(sessionID string) owner {
	t.mu.Lock()
	defer t.mu.Unlock()
	p := t.sessions[sessionID]
	if p == nil {
		return owner{}
	}
	return owner{Present: p.dial > 0, Since: p.since, Closed: p.closed}
}

// size returns the number of tracked sessions.
func (t *attachments) size() int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.sessions)
}
