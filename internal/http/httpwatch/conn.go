package httpwatch

import (
	"bytes"
	"net/http"
	"sync"
	"time"

	"golang.org/x/net/http2"

	"trivet/internal/http/http1"
)

// Limits per connection.
const (
	// maxPending is the number of unanswered requests.
	maxPending = 1024
	// maxText is the length in bytes to which methods and paths are cut.
	maxText = 512
	// maxReplay is the size in bytes of a request that can be sent again.
	maxReplay = 16 << 10
)

// An Exchange is a request and its response. Its text is untrusted.
type Exchange struct {
	// Path is not decoded and has no query, which often contains credentials.
	Method, Path []byte
	// Status is 0 if there was no response.
	Status int
	// GRPCStatus is the value of the grpc-status field, if any.
	GRPCStatus string
	// Complete is set if the response reached its end.
	Complete bool
	// Cut says why a response is not complete.
	Cut        Cut
	Start, End time.Time
	// ID is from the Recorder.
	ID uint64

	// offersH2C is set if the request has "Upgrade: h2c".
	offersH2C bool
	// An HTTP/2 stream is open while uploading is set, or recorded is not.
	uploading, recorded bool
}

// A Cut is what has ended an exchange early.
type Cut uint8

// Cuts.
const (
	// CutByServer is also the Cut of a connection that a [Conn] only knows to be closed.
	CutByServer Cut = iota
	CutByCaller
	// CutUnseen means that the exchange may have gone on, but could not be followed.
	CutUnseen
)

func (e *Exchange) setMethod(method []byte) {
	e.Method = append(e.Method[:0], method[:min(len(method), maxText)]...)
}

func (e *Exchange) setTarget(target []byte) {
	path, _, _ := bytes.Cut(target[:min(len(target), maxText)], []byte("?"))
	e.Path = append(e.Path[:0], path...)
}

// A Handler receives the findings of a [Conn]. Its methods are called one at a time, and
// must neither block nor call the Conn.
type Handler interface {
	// Classify is called at most once, as soon as the protocol is known.
	Classify(isHTTP bool)
	// Record is called at the end of each exchange. It must not retain e or its slices.
	Record(e *Exchange)
}

type protocol int

const (
	undecided protocol = iota // the input so far is a prefix of the HTTP/2 preface
	version1
	version2
	opaque
)

// A Conn follows one connection. It is safe for concurrent use.
type Conn struct {
	handler  Handler
	recorder Recorder
	// mirror is nil unless the Conn belongs to one.
	mirror *Mirror

	mu         sync.Mutex // guards the remaining fields
	protocol   protocol
	classified bool
	tls        bool
	preface    int // bytes of the HTTP/2 preface seen
	h2         *streams

	// These fields follow HTTP/1.
	requests, responses   http1.Scanner
	pending               []Exchange // oldest first; a response belongs to pending[0]
	requestID, responseID uint64     // of the messages being recorded, or 0
	answered              int
	lastEnd               time.Time
	closing               bool // a message has announced the end of the connection
	switching             bool // the latest response has accepted an upgrade or a CONNECT
	// While replayable is set, replay holds all input since the connection was last idle, and
	// len(replay) <= maxReplay.
	replayable bool
	replay     []byte
}

// New returns a Conn that reports to h.
func New(h Handler) *Conn {
	c := &Conn{handler: h, recorder: noRecorder{}}
	c.resetScanners()
	return c
}

var upgradeInitials = http1.InitialsOf("upgrade")

func (c *Conn) resetScanners() {
	c.requests, c.responses = http1.Scanner{OnField: c.noteField, Initials: upgradeInitials}, http1.Scanner{Responses: true}
}

func (c *Conn) noteField(f http1.Field) {
	if f.Is("upgrade") && len(c.pending) > 0 {
		c.pending[len(c.pending)-1].offersH2C = string(f.Value) == "h2c"
	}
}

func (c *Conn) now() time.Time {
	if c.mirror != nil {
		return c.mirror.now
	}
	return time.Now()
}

// Input follows bytes from the client, before the server can have responded to them.
func (c *Conn) Input(p []byte) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.input(p)
}

func (c *Conn) input(p []byte) {
	if c.protocol == undecided {
		p = c.matchPreface(p)
	}
	if c.protocol == version1 {
		c.scanRequests(p)
	} else if c.protocol == version2 && !c.h2.input.scan(p) {
		c.abandon()
	}
}

// Output follows bytes from the server.
func (c *Conn) Output(p []byte) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.output(p)
}

func (c *Conn) output(p []byte) {
	if c.protocol == version1 {
		p = c.scanResponses(p)
	}
	// An HTTP/2 server may send its settings before the client's preface.
	if len(p) > 0 && c.protocol != opaque && !c.ensureStreams().output.scan(p) {
		c.abandon()
	}
}

// Close records the exchanges in progress. clean says that the connection ended without
// an error. The result reports whether the exchanges account for all of its traffic.
func (c *Conn) Close(clean bool) (followed bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	followed = c.classified && (c.protocol == version1 || c.protocol == version2)
	if len(c.pending) > 0 {
		c.pending[0].Complete = clean && c.responses.EndsAtClose()
	}
	if !c.classified && c.protocol == version1 {
		c.recorder.Skip(skipOther)
	}
	c.stop(CutByServer)
	return followed
}

// A State describes a connection between two exchanges or at the start of one.
type State struct {
	// Unused is set if no byte has passed.
	Unused bool
	// Answered is the number of completed HTTP/1 exchanges.
	Answered int
	// IdleSince is set if both sides have agreed to another request, and none has begun.
	IdleSince time.Time
	// Replay is all input since the last exchange, if that is one request with a safe
	// method (RFC 9110, section 9.2.1) and no byte of a response has passed.
	Replay []byte
}

// State returns the current state. The caller owns it.
func (c *Conn) State() State {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := State{Unused: c.protocol == undecided && c.preface == 0 && c.h2 == nil && !c.classified, Answered: c.answered}
	switch {
	case c.protocol != version1:
		// Only HTTP/1 can continue on another connection.
	case c.isIdle() && !c.closing:
		s.IdleSince = c.lastEnd
	case c.replayable && c.classified:
		s.Replay = bytes.Clone(c.replay)
	}
	return s
}

func (c *Conn) isIdle() bool { return len(c.pending) == 0 && c.requests.IsIdle() }

// matchPreface returns the input that remains to be scanned.
func (c *Conn) matchPreface(p []byte) []byte {
	want := http2.ClientPreface[c.preface:]
	switch n := min(len(p), len(want)); {
	case string(p[:n]) == want[:n]:
		c.preface += n
		if n == len(want) {
			c.protocol = version2
			c.ensureStreams()
			c.classify(true)
		}
		return p[n:]
	case c.h2 != nil || c.classified:
		c.abandon()
	default:
		c.protocol, c.tls = version1, p[0] == tlsHandshake
		c.scanRequests([]byte(http2.ClientPreface[:c.preface]))
	}
	return p
}

func (c *Conn) scanRequests(p []byte) {
	if c.isIdle() {
		c.replayable, c.replay = !c.closing && c.mirror == nil, c.replay[:0]
	}
	for rest := p; len(rest) > 0; {
		var token http1.Token
		switch token, rest = c.scan(&c.requests, c.requestID, rest); {
		case token == http1.Invalid, token == http1.Start && len(c.pending) == maxPending:
			c.abandon()
			return
		case token == http1.Start:
			c.startRequest()
		case token == http1.End:
			c.endRequest()
		}
	}
	c.replayable = c.replayable && len(c.replay)+len(p) <= maxReplay
	if c.replayable {
		c.replay = append(c.replay, p...)
	}
}

func (c *Conn) startRequest() {
	c.classify(true)
	n := len(c.pending)
	if c.mirror != nil {
		c.mirror.noteRequest(n > 0)
	}
	if n == cap(c.pending) {
		c.pending = append(c.pending, Exchange{})
	}
	c.pending = c.pending[:n+1]
	e := &c.pending[n]
	*e = Exchange{Method: e.Method, Path: e.Path, Start: c.now()} // reuse the buffers
	e.ID = c.recorder.BeginRequest(e.Start, c.requests.Line)
	c.requestID = e.ID
	e.setMethod(c.requests.Method)
	e.setTarget(c.requests.Target)
	c.replayable = c.replayable && n == 0 && isSafe(e.Method)
}

func (c *Conn) endRequest() {
	c.closing = c.closing || c.requests.Closes()
	c.recorder.EndRequest(c.requestID)
	c.requestID = 0
}

// scanResponses returns the bytes that follow a change of protocol.
func (c *Conn) scanResponses(p []byte) []byte {
	c.replayable = false
	for len(p) > 0 && c.protocol == version1 {
		var token http1.Token
		switch token, p = c.scan(&c.responses, c.responseID, p); {
		case token == http1.Invalid, len(c.pending) == 0 && !c.responses.IsIdle():
			c.abandon()
		case token == http1.NeedMore, c.responses.Status < 200 && c.responses.Status != http.StatusSwitchingProtocols:
			// The final response has not begun, or its next part has not arrived.
		case token == http1.Start:
			c.startResponse(&c.pending[0])
		default:
			c.endResponse(&c.pending[0])
		}
	}
	return p
}

func (c *Conn) startResponse(e *Exchange) {
	status := c.responses.Status
	connected := string(e.Method) == http.MethodConnect && status/100 == 2
	c.switching = connected || status == http.StatusSwitchingProtocols
	if c.switching || string(e.Method) == http.MethodHead {
		c.responses.OmitBody()
	}
	// After an upgrade to HTTP/2, the real response follows on the first stream.
	if status != http.StatusSwitchingProtocols || !e.offersH2C {
		e.Status, c.responseID = status, e.ID
		c.beginResponse(e, c.responses.Line)
	}
}

func (c *Conn) beginResponse(e *Exchange, line []byte) {
	if c.mirror != nil {
		c.mirror.observer.SetStatus(e.ID, e.Status)
	}
	c.recorder.BeginResponse(e.ID, line)
}

func (c *Conn) endResponse(e *Exchange) {
	if e.Status == 0 {
		c.ensureStreams().adopt(*e)
	} else {
		e.Complete, c.responseID = true, 0
		c.record(e)
	}
	if c.mirror != nil {
		c.mirror.noteAnswer(c.mirror.now.Sub(e.Start))
	}
	c.answered++
	c.lastEnd, c.closing = e.End, c.closing || c.responses.Closes()
	if len(c.pending) == 1 {
		c.pending = c.pending[:0] // keeps the buffers of the exchange for the next request
	} else {
		c.pending = c.pending[1:]
	}
	if c.switching { // perhaps to HTTP/2
		c.protocol, c.preface = undecided, 0
	}
}

func (c *Conn) classify(isHTTP bool) {
	if !c.classified {
		c.classified = true
		c.handler.Classify(isHTTP)
	}
}

func (c *Conn) record(e *Exchange) {
	var total time.Duration
	if c.mirror != nil {
		total = max(c.mirror.now.Sub(e.Start), 0) // the clock may have been set back
	} else {
		total = time.Since(e.Start) // reads one clock instead of two
	}
	e.End = e.Start.Add(total)
	c.recorder.End(e.ID, total, e.Complete)
	c.handler.Record(e)
}

// stop records the exchanges in progress and ignores the rest of the connection.
func (c *Conn) stop(cut Cut) {
	c.classify(false)
	for i := range c.pending {
		c.pending[i].Cut = cut
		c.record(&c.pending[i])
	}
	c.abortRequest(c.requestID)
	if c.h2 != nil {
		for id := range c.h2.open {
			c.h2.reset(id, cut)
		}
	}
	c.protocol, c.pending, c.replay, c.h2 = opaque, nil, nil, nil
	c.requestID, c.responseID = 0, 0
	c.resetScanners() // which frees their lines
}
