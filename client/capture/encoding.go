package capture

import (
	"bufio"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"

	"trivet/internal/format"
)

// encodingVersion is the format version of an encoded exchange.
const encodingVersion = 1

// An envelope is the first line of an encoded exchange, as JSON. The parts follow unchanged
// in [encodedOrder], the request's before the response's.
type envelope struct {
	Version     int
	ID          uint64
	Origin      Origin
	Timing      Timing
	HTTP2, Done bool
	Ending      Ending
	// Messages describes the request and the response.
	Messages [2]messageEnvelope
}

type messageEnvelope struct {
	Kept     [numParts]int
	Seen     [numParts]int64
	Complete bool
}

// encodedOrder puts the bodies last, so that a list need not read them.
var encodedOrder = []part{head, trailer, body}

// NextChange returns a channel that is closed when an exchange next changes or is removed.
func (s *Store) NextChange() <-chan struct{} {
	return s.nextChange.Next()
}

// Changed returns the IDs of the exchanges that have changed since [Store.Encode] returned
// them, newest first. Exchanges up to the ID removed are no longer present.
func (s *Store) Changed() (ids []uint64, removed uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for id := s.total; id > s.removed; id-- {
		if s.find(id).changed {
			ids = append(ids, id)
		}
	}
	return ids, s.removed
}

// Encode returns the current state of an exchange for [Decode], or nil if it is not present.
func (s *Store) Encode(id uint64) []byte {
	c, ok := s.takeChange(id)
	if !ok {
		return nil
	}
	data, _ := json.Marshal(envelope{ // cannot fail for these types
		Version: encodingVersion,
		ID:      c.id,
		Origin:  *c.origin,
		Timing:  c.timing,
		HTTP2:   c.http2,
		Done:    c.done,
		Ending:  c.ending,
		Messages: [2]messageEnvelope{
			{Kept: c.request.kept, Seen: c.request.seen, Complete: c.request.complete},
			{Kept: c.response.kept, Seen: c.response.seen, Complete: c.response.complete},
		},
	})
	data = append(data, '\n')
	for _, p := range encodedOrder {
		data = append(append(data, c.requestParts[p]...), c.responseParts[p]...)
	}
	return data
}

func (s *Store) takeChange(id uint64) (snapshot, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	e := s.find(id)
	if e == nil {
		return snapshot{}, false
	}
	e.changed = false
	return e.copy(true), true
}

// Decode reads a result of [Store.Encode]. Without withBody, it stops before the bodies.
func Decode(r io.Reader, withBody bool) (*Exchange, error) {
	in := bufio.NewReader(r)
	line, _ := in.ReadBytes('\n') // an incomplete line does not parse
	var v envelope
	err := json.Unmarshal(line, &v)
	// A newer version explains a member of another type.
	if err := cmp.Or(format.Check("it", v.Version, encodingVersion), err); err != nil {
		return nil, err
	}
	c := snapshot{slot: slot{id: v.ID, origin: &v.Origin, timing: v.Timing, http2: v.HTTP2, done: v.Done, ending: v.Ending}}
	c.request = rawMessage{seen: v.Messages[0].Seen, complete: v.Messages[0].Complete}
	c.response = rawMessage{seen: v.Messages[1].Seen, complete: v.Messages[1].Complete}
	for _, p := range encodedOrder {
		if p == body && !withBody {
			break
		}
		for i, data := range []*[]byte{&c.requestParts[p], &c.responseParts[p]} {
			size := v.Messages[i].Kept[p]
			if size < 0 || size > partLimits[p] {
				return nil, fmt.Errorf("invalid size %d", size)
			}
			*data = make([]byte, size)
			if n, _ := io.ReadFull(in, *data); n < size {
				return nil, errors.New("the data is incomplete")
			}
		}
	}
	return c.parse(), nil
}
