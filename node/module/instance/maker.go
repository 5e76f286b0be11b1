package instance

import (
	"context"
	"errors"
	"fmt"

	"trivet/internal/modbundle"
	"trivet/node/module/wasm"
)

// maker makes rows of events.
type maker interface {
	// put adds an event to what flush uses; false: there is no room. After a flush there
	// is, or the event is too large for good.
	put(event []byte) bool
	// flush makes rows of all events. lost are those of which it could not.
	flush(ctx context.Context, emit func(rows []byte)) (lost int, err error)
	// tick is called about once a second.
	tick(ctx context.Context, emit func(rows []byte)) error
	close() error
}

// plain is for modules without a guest: events are rows.
type plain struct {
	size int
	rows []byte
	odd  int // events of another size
}

// plainRoom is how many bytes of rows are handed on at once.
const plainRoom = 64 << 10

func (p *plain) put(event []byte) bool {
	if len(p.rows) > 0 && len(p.rows)+p.size > plainRoom {
		return false
	}
	// The ring may have rounded the size up.
	if len(event) < p.size || len(event) >= p.size+8 {
		p.odd++
		return true
	}
	p.rows = append(p.rows, event[:p.size]...)
	return true
}

func (p *plain) flush(_ context.Context, emit func([]byte)) (lost int, err error) {
	if len(p.rows) > 0 {
		emit(p.rows)
	}
	if lost = p.odd; lost > 0 {
		err = fmt.Errorf("the columns of a row have %d bytes, and %d events others", p.size, lost)
	}
	p.rows, p.odd = p.rows[:0], 0
	return lost, err
}

func (*plain) tick(context.Context, func([]byte)) error { return nil }
func (*plain) close() error                             { return nil }

// rows is a guest with our interface.
type rows struct {
	*wasm.Guest
	size int
}

func (r rows) put(event []byte) bool { return r.Put(event) }
func (r rows) close() error          { return r.Close() }

func (r rows) flush(ctx context.Context, emit func([]byte)) (int, error) {
	var odd error
	lost, err := r.Flush(ctx, r.whole(emit, &odd))
	return lost, errors.Join(err, odd)
}

func (r rows) tick(ctx context.Context, emit func([]byte)) error {
	var odd error
	return errors.Join(r.Tick(ctx, r.whole(emit, &odd)), odd)
}

// whole passes on only whole rows.
func (r rows) whole(emit func([]byte), odd *error) func([]byte) {
	return func(b []byte) {
		if len(b)%r.size != 0 {
			*odd = fmt.Errorf("the guest has written %d bytes, which are no rows of %d", len(b), r.size)
			return
		}
		emit(b)
	}
}

// texts is a guest with the interface of published modules.
type texts struct {
	program  *wasm.Program
	function string
	now      *wasm.Text
	size     int
	events   [][]byte
}

// textEvents is how many events it takes at once.
const textEvents = 64

func (x *texts) put(event []byte) bool {
	if len(x.events) == textEvents {
		return false
	}
	x.events = append(x.events, append([]byte(nil), event...))
	return true
}

func (x *texts) flush(ctx context.Context, emit func([]byte)) (lost int, err error) {
	for _, event := range x.events {
		text, err2 := x.now.Row(ctx, event)
		if err2 == nil && len(text) > x.size {
			err2 = fmt.Errorf("a row has %d bytes, its column %d", len(text), x.size)
		}
		if err2 != nil {
			lost++
			err = err2
			continue
		}
		if len(text) > 0 {
			emit(append(text, make([]byte, x.size-len(text))...))
		}
	}
	x.events = x.events[:0]
	if x.now.Worn() {
		fresh, err2 := x.program.StartText(ctx, x.function)
		if err2 != nil {
			return lost, errors.Join(err, err2)
		}
		err = errors.Join(err, x.now.Close())
		x.now = fresh
	}
	return lost, err
}

func (*texts) tick(context.Context, func([]byte)) error { return nil }
func (x *texts) close() error                           { return x.now.Close() }

// newMaker makes one for a module. program is nil if it has no guest.
func newMaker(ctx context.Context, m *modbundle.Manifest, program *wasm.Program) (maker, error) {
	_, size := m.Offsets()
	switch {
	case program == nil:
		return &plain{size: size}, nil
	case m.WasmFunction != "":
		t, err := program.StartText(ctx, m.WasmFunction)
		return &texts{program: program, function: m.WasmFunction, now: t, size: size}, err
	default:
		g, err := program.Start(ctx)
		return rows{g, size}, err
	}
}
