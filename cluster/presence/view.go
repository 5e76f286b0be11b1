package presence

import (
	"cmp"
	"context"
	"slices"
	"sync"

	"trivet/internal/notify"
)

// A Listener observes a View. Its methods run with the view locked and must not
// block or call back.
type Listener interface {
	// SetAttachments delivers a server's report. A full report replaces earlier ones.
	SetAttachments(server, boot string, full bool, atts []Attachment)
	// DropServer reports that a server is unreachable.
	DropServer(server string)
}

// A View holds the attachments of all servers.
type View struct {
	mu       sync.Mutex
	servers  map[string]*serverView
	listener Listener
	changed  notify.Signal
	version  uint64
}

type serverView struct {
	boot string
	atts map[string]versionedAttachment
}

// versionedAttachment is an attachment and the view's version when it was reported.
type versionedAttachment struct {
	Attachment
	version uint64
}

// NewView returns an empty view.
func NewView() *View {
	return &View{servers: make(map[string]*serverView)}
}

// Set records a server's report. A full report or a new boot ID replaces earlier
// ones.
func (v *View) Set(server, boot string, full bool, atts []Attachment) {
	v.mu.Lock()
	defer v.mu.Unlock()
	s := v.servers[server]
	if s == nil || s.boot != boot || full {
		full = true
		s = &serverView{boot: boot, atts: make(map[string]versionedAttachment)}
		v.servers[server] = s
	}
	v.version++
	for _, a := range atts {
		if a.DialStreams == 0 && a.WatchStreams == 0 {
			delete(s.atts, a.SessionID)
		} else {
			s.atts[a.SessionID] = versionedAttachment{a, v.version}
		}
	}
	if v.listener != nil {
		v.listener.SetAttachments(server, boot, full, atts)
	}
	v.wakeLocked()
}

// Drop removes an unreachable server.
func (v *View) Drop(server string) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if _, ok := v.servers[server]; !ok {
		return
	}
	delete(v.servers, server)
	if v.listener != nil {
		v.listener.DropServer(server)
	}
	v.wakeLocked()
}

func (v *View) wakeLocked() {
	v.changed.Broadcast()
}

// SetListener sends l the current state and all later changes. Nil removes the
// listener.
func (v *View) SetListener(l Listener) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.listener = l
	if l == nil {
		return
	}
	for id, s := range v.servers {
		atts := make([]Attachment, 0, len(s.atts))
		for _, a := range s.atts {
			atts = append(atts, a.Attachment)
		}
		l.SetAttachments(id, s.boot, true, atts)
	}
}

// DialServers returns the sorted IDs of the servers with a dial stream for session.
func (v *View) DialServers(session string) []string {
	v.mu.Lock()
	defer v.mu.Unlock()
	out := make([]string, 0, len(v.servers))
	for _, target := range v.targetsLocked(session) {
		out = append(out, target.Server)
	}
	slices.Sort(out)
	return out
}

// A DialTarget is a server that can deliver a dial request. Targets for the same
// server are equal until it reports on the session again.
type DialTarget struct {
	Server  string
	version uint64
}

func (v *View) targetsLocked(session string) []DialTarget {
	var out []DialTarget
	for id, s := range v.servers {
		if a := s.atts[session]; a.DialStreams > 0 {
			out = append(out, DialTarget{id, a.version})
		}
	}
	// A client that has left a frozen server is still listed there, so the latest report comes first.
	slices.SortFunc(out, func(a, b DialTarget) int { return cmp.Compare(b.version, a.version) })
	return out
}

// Servers returns the sorted IDs of the servers with any stream for session.
func (v *View) Servers(session string) []string {
	v.mu.Lock()
	defer v.mu.Unlock()
	var out []string
	for id, s := range v.servers {
		if _, ok := s.atts[session]; ok {
			out = append(out, id)
		}
	}
	slices.Sort(out)
	return out
}

// WaitDialTarget waits for a target that is not in tried. A server becomes eligible
// again when it reports on the session, because the peer may have reconnected to
// it.
func (v *View) WaitDialTarget(ctx context.Context, session string, tried map[DialTarget]bool) (DialTarget, error) {
	for {
		var targets []DialTarget
		changed := v.observe(func() { targets = v.targetsLocked(session) })
		for _, target := range targets {
			if !tried[target] {
				return target, nil
			}
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return DialTarget{}, ctx.Err()
		}
	}
}

// WaitRevision waits until a server reports that the peer of session has acknowledged
// revision or a later one.
func (v *View) WaitRevision(ctx context.Context, session string, revision uint64) error {
	return v.waitFor(ctx, func(s *serverView) bool { return s.atts[session].Revision >= revision })
}

// WaitStream waits until a server reports a stream for session.
func (v *View) WaitStream(ctx context.Context, session string) error {
	return v.waitFor(ctx, func(s *serverView) bool {
		_, ok := s.atts[session]
		return ok
	})
}

// waitFor waits until the report of any server satisfies match.
func (v *View) waitFor(ctx context.Context, match func(*serverView) bool) error {
	for {
		found := false
		changed := v.observe(func() {
			for _, s := range v.servers {
				found = found || match(s)
			}
		})
		if found {
			return nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// observe calls read with the view locked, and returns a channel that the next change closes.
func (v *View) observe(read func()) <-chan struct{} {
	v.mu.Lock()
	defer v.mu.Unlock()
	read()
	return v.changed.Next()
}
