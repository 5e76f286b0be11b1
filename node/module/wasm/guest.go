package wasm

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/tetratelabs/wazero/api"
)

// version is that of the interface.
const version = 1

const (
	// inputSize has room for what is handed over at once; larger events do not fit.
	inputSize = 64 << 10
	// outputSize has room for the rows of a call.
	outputSize = 64 << 10
)

// Guest is an instance of a program with this package's interface. It has one owner.
type Guest struct {
	*instance
	batch, tick   api.Function
	input, output uint32
	// used is how much of the input is filled, with count events.
	used, count uint32
	stack       [2]uint64
}

var i32, i64 = api.ValueTypeI32, api.ValueTypeI64

// Start makes an instance.
func (p *Program) Start(ctx context.Context) (*Guest, error) {
	place := []api.ValueType{i32}
	for _, f := range []struct {
		name            string
		params, results []api.ValueType
	}{
		{"trivet_abi", nil, place},
		{"trivet_input", place, place},
		{"trivet_output", place, place},
		{"trivet_batch", []api.ValueType{i32, i32}, []api.ValueType{i64}},
	} {
		if !p.has(f.name, f.params, f.results) {
			return nil, fmt.Errorf("it does not export %s as it should", f.name)
		}
	}
	in, err := p.instance(ctx)
	if err != nil {
		return nil, err
	}
	g := &Guest{instance: in, batch: in.module.ExportedFunction("trivet_batch")}
	if p.has("trivet_tick", []api.ValueType{i64}, place) {
		g.tick = in.module.ExportedFunction("trivet_tick")
	}
	if err := g.begin(ctx); err != nil {
		return nil, errors.Join(err, g.Close())
	}
	return g, nil
}

// begin agrees on the interface, and on places for events and rows.
func (g *Guest) begin(ctx context.Context) error {
	ask := func(name string, arg uint64) (uint32, error) {
		g.stack[0] = arg
		err := g.call(ctx, g.module.ExportedFunction(name), g.stack[:])
		return uint32(g.stack[0]), err
	}
	v, err := ask("trivet_abi", 0)
	if err != nil {
		return err
	}
	if v != version {
		return fmt.Errorf("it is made for version %d of the interface, this is %d", v, version)
	}
	if g.input, err = ask("trivet_input", inputSize); err != nil {
		return err
	}
	if g.output, err = ask("trivet_output", outputSize); err != nil {
		return err
	}
	if g.view(g.input, inputSize) == nil || g.view(g.output, outputSize) == nil {
		return errors.New("it has no memory for events and rows; give it more pages")
	}
	return nil
}

// Close ends the instance.
func (g *Guest) Close() error { return g.module.Close(context.Background()) }

// view is a piece of the guest's memory until it is called again; nil: there is none.
func (g *Guest) view(at, size uint32) []byte {
	b, _ := g.module.Memory().Read(at, size)
	return b
}

// Put adds an event to what Flush hands over. False: there is no room; after a Flush
// there is, if the event fits at all.
func (g *Guest) Put(event []byte) bool {
	need := 8 + (uint64(len(event))+7)&^7
	if uint64(g.used)+need > inputSize {
		return false
	}
	to := g.view(g.input+g.used, uint32(need))
	binary.LittleEndian.PutUint64(to, uint64(len(event)))
	copy(to[8:], event)
	g.used += uint32(need)
	g.count++
	return true
}

// Flush has the guest make rows of all events. emit gets them in pieces, which are valid
// until it returns. After an error the events that it has not used are gone; lost says
// how many these are. The guest can go on.
func (g *Guest) Flush(ctx context.Context, emit func(rows []byte)) (lost int, err error) {
	left := g.count
	defer func() { g.used, g.count = 0, 0 }()
	for left > 0 {
		g.stack = [2]uint64{uint64(g.used), uint64(left)}
		if err := g.call(ctx, g.batch, g.stack[:]); err != nil {
			return int(left), err
		}
		done, wrote := uint32(g.stack[0]>>32), uint32(g.stack[0])
		if done == 0 || done > left || wrote > outputSize {
			return int(left), fmt.Errorf("it has used %d of %d events and written %d bytes, which cannot be", done, left, wrote)
		}
		if wrote > 0 {
			emit(g.view(g.output, wrote))
		}
		if left -= done; left > 0 {
			g.skip(done)
		}
	}
	return 0, nil
}

// skip moves what follows so many events to the front.
func (g *Guest) skip(events uint32) {
	all := g.view(g.input, g.used)
	at := uint32(0)
	for range events {
		// The guest may have changed the lengths.
		at = min(at+8+(min(binary.LittleEndian.Uint32(all[at:]), inputSize)+7)&^7, g.used-8)
	}
	g.used = uint32(copy(all, all[at:]))
}

// Tick has the guest write what it has summed up. It does nothing for guests that do not.
func (g *Guest) Tick(ctx context.Context, emit func(rows []byte)) error {
	if g.tick == nil {
		return nil
	}
	g.stack[0] = uint64(sinceStart())
	if err := g.call(ctx, g.tick, g.stack[:]); err != nil {
		return err
	}
	wrote := uint32(g.stack[0])
	if wrote > outputSize {
		return fmt.Errorf("it has written %d bytes into %d", wrote, outputSize)
	}
	if wrote > 0 {
		emit(g.view(g.output, wrote))
	}
	return nil
}
