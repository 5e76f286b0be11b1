package capture

import (
	"errors"
	"fmt"
	"io"
	"time"

	carrierv1 "trivet/proto/trivet/carrier/v1"
)

// An Ending says why the response of a caught exchange is missing or incomplete.
type Ending string

// Endings.
const (
	// Dropped means that the application closed or reset the connection or the stream.
	Dropped Ending = "dropped"
	// Abandoned means that the caller stopped waiting.
	Abandoned Ending = "abandoned"
	// Unfinished means that the exchange was still in progress when the copy was made.
	Unfinished Ending = "unfinished"
)

var endings = map[carrierv1.Caught_Ending]Ending{
	carrierv1.Caught_ENDING_DROPPED:   Dropped,
	carrierv1.Caught_ENDING_ABANDONED: Abandoned,
	carrierv1.Caught_ENDING_PENDING:   Unfinished,
}

// A Caught is a node's copy of an exchange between a caller and the application.
type Caught struct {
	header *carrierv1.Caught
	start  time.Time
	parts  [2 * numParts][]byte
}

// ReadCaught reads the parts that header describes from r. It does not trust header.
func ReadCaught(header *carrierv1.Caught, r io.Reader) (*Caught, error) {
	c := &Caught{header: header, start: time.Now().Add(-time.Duration(header.GetAge()))}
	if len(header.GetParts()) != len(c.parts) {
		return nil, fmt.Errorf("the copy has %d parts", len(header.GetParts()))
	}
	for i, p := range header.GetParts() {
		limit := min(p.GetSize(), int64(partLimits[part(i)%numParts]))
		// Only the response's body may be shorter. A replay relies on that.
		short := p.GetKept() < limit && part(i) != numParts+body
		if p.GetKept() < 0 || p.GetKept() > limit || short {
			return nil, fmt.Errorf("invalid size %d", p.GetKept())
		}
		c.parts[i] = make([]byte, p.GetKept())
		if _, err := io.ReadFull(r, c.parts[i]); err != nil {
			return nil, errors.New("the copy is incomplete")
		}
	}
	return c, nil
}

// Add stores c as a finished exchange and returns its ID.
func (s *Store) Add(o Origin, c *Caught) uint64 {
	o = s.completeOrigin(o)
	h := c.header
	s.mu.Lock()
	defer s.mu.Unlock()
	e := s.begin(&o, h.GetHttp2(), c.start)
	for i, data := range c.parts {
		m, p := e.message(i >= int(numParts)), part(i)%numParts
		s.write(e, m, p, data)
		m.seen[p] = h.GetParts()[i].GetSize()
	}
	e.timing.Sent = time.Duration(h.GetSent())
	e.timing.FirstByte = time.Duration(h.GetFirstByte())
	e.timing.Total = time.Duration(h.GetTotal())
	e.request.complete, e.response.complete = h.GetRequestComplete(), h.GetEnding() == carrierv1.Caught_ENDING_COMPLETE
	e.done, e.ending = true, endings[h.GetEnding()]
	return e.id
}
