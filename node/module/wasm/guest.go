package wasm

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/tetratelabs/wazero/api"
)

// abiVersion is the value that trivet_abi must return.
const abiVersion = 1

const (
	// inputSize is the size of the input buffer, and thus the limit for one event.
	inputSize = 64 << 10
	// outputSize is the size of the output buffer.
	outputSize = 64 << 10
)

// A Guest is an instance of a program that implements the batch ABI. It is not safe
// for concurrent use.
type Guest struct {
	*instance
	batch, tick   api.Function
	input, output uint32
	// used and count are the number of bytes and events in the input buffer.
	used, count uint32
	stack       [2]uint64
}

var i32, i64 = api.ValueTypeI32, api.ValueTypeI64

// Start instantiates the program. The caller must close the Guest.
func (p *Program) Start(ctx context.Context) (*Guest, error) {
	oneI32 := []api.ValueType{i32}
	for _, f := range []struct {
		name            string
		params, results []api.ValueType
	}{
		{"trivet_abi", nil, oneI32},
		{"trivet_input", oneI32, oneI32},
		{"trivet_output", oneI32, oneI32},
		{"trivet_batch", []api.ValueType{i32, i32}, []api.ValueType{i64}},
	} {
		if !p.exports(f.name, f.params, f.results) {
			return nil, fmt.Errorf("export %s is missing or has the wrong signature", f.name)
		}
	}
	in, err := p.instantiate(ctx)
	if err != nil {
		return nil, err
	}
	g := &Guest{instance: in, batch: in.module.ExportedFunction("trivet_batch")}
	if p.exports("trivet_tick", []api.ValueType{i64}, oneI32) {
		g.tick = in.module.ExportedFunction("trivet_tick")
	}
	if err := g.handshake(ctx); err != nil {
		return nil, errors.Join(err, g.Close())
	}
	return g, nil
}

// handshake checks the ABI version and obtains the guest's buffers.
func (g *Guest) handshake(ctx context.Context) error {
	invoke := func(name string, arg uint64) (uint32, error) {
		g.stack[0] = arg
		err := g.call(ctx, g.module.ExportedFunction(name), g.stack[:])
		return uint32(g.stack[0]), err
	}
	v, err := invoke("trivet_abi", 0)
	if err != nil {
		return err
	}
	if v != abiVersion {
		return fmt.Errorf("unsupported ABI version %d, want %d", v, abiVersion)
	}
	if g.input, err = invoke("trivet_input", inputSize); err != nil {
		return err
	}
	if g.output, err = invoke("trivet_output", outputSize); err != nil {
		return err
	}
	if g.view(g.input, inputSize) == nil || g.view(g.output, outputSize) == nil {
		return errors.New("input or output buffer is outside guest memory; increase wasmPages")
	}
	return nil
}

// Close releases the instance.
func (g *Guest) Close() error { return g.module.Close(context.Background()) }

// view returns a slice of guest memory that is valid until the next call into the
// guest, or nil if the range is out of bounds.
func (g *Guest) view(offset, size uint32) []byte {
	b, _ := g.module.Memory().Read(offset, size)
	return b
}

// Put buffers an event for the next Flush and reports whether it fit.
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

// Flush converts the buffered events and passes the rows to emit, which must not
// retain them. On error, Flush discards the remaining events and returns their
// number. The Guest remains usable.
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
			return int(left), fmt.Errorf("invalid trivet_batch result: consumed %d of %d events, wrote %d bytes", done, left, wrote)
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

// skip removes the given number of events from the front of the input buffer.
func (g *Guest) skip(events uint32) {
	all := g.view(g.input, g.used)
	offset := uint32(0)
	for range events {
		// Clamp the lengths, because the guest may have overwritten them.
		offset = min(offset+8+(min(binary.LittleEndian.Uint32(all[offset:]), inputSize)+7)&^7, g.used-8)
	}
	g.used = uint32(copy(all, all[offset:]))
}

// Tick calls trivet_tick, if the guest exports it, and passes the rows to emit.
func (g *Guest) Tick(ctx context.Context, emit func(rows []byte)) error {
	if g.tick == nil {
		return nil
	}
	g.stack[0] = uint64(sinceBoot())
	if err := g.call(ctx, g.tick, g.stack[:]); err != nil {
		return err
	}
	wrote := uint32(g.stack[0])
	if wrote > outputSize {
		return fmt.Errorf("invalid trivet_tick result: wrote %d bytes to a %d-byte buffer", wrote, outputSize)
	}
	if wrote > 0 {
		emit(g.view(g.output, wrote))
	}
	return nil
}
