package flow

import (
	"math"
	"testing"
	"time"
)

// A pair is two muxes joined by a simulated carrier, in virtual time.
type pair struct {
	t            testing.TB
	now          time.Duration
	client, node *side
}

type side struct {
	*Mux
	budget   Budget
	accepted []*app
	// partial holds received bytes that do not yet form a frame.
	partial []byte
}

// An app records the events of one stream.
type app struct {
	stream *Stream
	got    []byte
	// A stalled app leaves data in the stream's buffer. A discarding one only counts it.
	stalled, discarding bool
	received            int
	reset               bool
}

func (a *app) Readable()    {}
func (a *app) Sent()        {}
func (a *app) Accepted()    {}
func (a *app) Reset([]byte) { a.reset = true }

func (a *app) Deliver(p []byte) int {
	if a.stalled {
		return 0
	}
	a.received += len(p)
	if !a.discarding {
		a.got = append(a.got, p...)
	}
	return len(p)
}

// unstall consumes the buffered data.
func (a *app) unstall() {
	a.stalled = false
	for a.stream.Buffered() > 0 {
		a.stream.Consume(a.Deliver(a.stream.Peek(make([][]byte, 0, 1))[0]))
	}
}

const testMaxStreams = 16

func newPair(t testing.TB, adjust ...func(*Config)) *pair {
	p := &pair{t: t}
	newSide := func(client bool, clockOffset time.Duration) *side {
		s := &side{budget: Budget{Bytes: 256 << 20}}
		cfg := Config{
			Client: client, MaxStreams: testMaxStreams, PeerMaxStreams: testMaxStreams, Budget: &s.budget,
			Now: func() time.Duration { return p.now + clockOffset },
			OnOpen: func(st *Stream, _ []byte) {
				a := &app{stream: st}
				st.Handler, s.accepted = a, append(s.accepted, a)
				st.Accept()
			},
		}
		for _, f := range adjust {
			f(&cfg)
		}
		s.Mux = NewMux(cfg)
		return s
	}
	p.client, p.node = newSide(true, 0), newSide(false, time.Hour)
	p.reconnect()
	return p
}

func (s *side) open() *app {
	a := new(app)
	a.stream = s.Open([]byte("metadata"), a)
	return a
}

// connect opens a stream from the node and returns both of its ends.
func (p *pair) connect() (node, client *app) {
	node = p.node.open()
	p.settle()
	return node, p.client.accepted[len(p.client.accepted)-1]
}

// takeOutput returns everything that s has to send.
func (s *side) takeOutput() (out []byte) {
	for s.HasOutput() {
		for _, b := range s.Output(make([][]byte, 0, 4)) {
			out = append(out, b...)
		}
	}
	return out
}

// feed passes bytes from the carrier to s.
func (s *side) feed(b []byte) error {
	s.partial = append(s.partial, b...)
	for len(s.partial) >= HeaderSize {
		h, err := ParseHeader((*[HeaderSize]byte)(s.partial))
		if err != nil || len(s.partial) < HeaderSize+h.Size {
			return err
		}
		if err := s.Receive(h, s.partial[HeaderSize:][:h.Size]); err != nil {
			return err
		}
		s.partial = s.partial[HeaderSize+h.Size:]
	}
	return nil
}

func (p *pair) must(err error) {
	p.t.Helper()
	if err != nil {
		p.t.Fatal(err)
	}
}

func (p *pair) reconnect() {
	p.client.partial, p.node.partial = nil, nil
	p.must(p.client.Resume(p.node.Received(), 0))
	p.must(p.node.Resume(p.client.Received(), 0))
}

// exchange moves bytes until both sides are quiet. After limit bytes it drops the
// rest, reconnects and returns true.
func (p *pair) exchange(limit int) (cut bool) {
	for p.client.HasOutput() || p.node.HasOutput() {
		for _, dir := range [][2]*side{{p.node, p.client}, {p.client, p.node}} {
			out := dir[0].takeOutput()
			p.must(dir[1].feed(out[:min(len(out), limit)]))
			limit -= len(out)
			if limit < 0 {
				p.reconnect()
				return true
			}
		}
	}
	return false
}

// settle exchanges everything, including delayed acknowledgments.
func (p *pair) settle() {
	p.exchange(math.MaxInt)
	p.client.Tick()
	p.node.Tick()
	p.exchange(math.MaxInt)
}

func frame(k kind, id uint64, body ...byte) []byte {
	h := Header{kind: k, id: id, Size: len(body)}.encode()
	return append(h[:], body...)
}
