//go:build linux

package wasm

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/tetratelabs/wazero/api"

	"trivet/internal/format"
	"trivet/internal/module/modbundle"
)

const (
	// abiVersion is the value that trivet_abi must return.
	abiVersion = 2
	// inputSize is the size of the input buffer, and thus the limit for one event.
	inputSize = modbundle.MaxGuestInput
)

// A Guest runs a program that implements trivet's ABI. After a fault, the next call
// starts a new instance. A Guest is not safe for concurrent use.
type Guest struct {
	*instance
	program     *Program
	event, tick api.Function
	input       uint32
}

// Start instantiates a program that emits rows of rowSize bytes. The caller must
// close the Guest.
func (p *Program) Start(ctx context.Context, rowSize int) (*Guest, error) {
	exports := []signature{{"trivet_abi", nil, oneI32}, {"trivet_input", oneI32, oneI32}, {"trivet_event", oneI32, oneI32}}
	if p.compiled.ExportedFunctions()["trivet_tick"] != nil {
		exports = append(exports, signature{"trivet_tick", oneI64, oneI32})
	}
	if p.compiled.ExportedFunctions()["trivet_start"] != nil || len(p.params) > 0 {
		exports = append(exports, signature{"trivet_start", oneI32, oneI32})
	}
	if err := p.require(exports); err != nil {
		return nil, err
	}
	in, err := p.instantiate(ctx)
	if err != nil {
		return nil, err
	}
	g := &Guest{
		instance: in,
		program:  p,
		event:    in.module.ExportedFunction("trivet_event"),
		tick:     in.module.ExportedFunction("trivet_tick"),
	}
	if err := g.handshake(); err != nil {
		return nil, errors.Join(err, g.Close())
	}
	g.rowSize = uint32(rowSize)
	return g, nil
}

// handshake checks the ABI version, obtains the input buffer and passes the parameters.
func (g *Guest) handshake() error {
	if v := g.call(g.module.ExportedFunction("trivet_abi"), 0); g.fault == nil && v != abiVersion {
		return cmp.Or(format.Check("the guest's ABI", int(v), abiVersion), fmt.Errorf("unsupported ABI version %d, want %d", v, abiVersion))
	}
	g.input = g.call(g.module.ExportedFunction("trivet_input"), inputSize)
	if g.fault != nil {
		return g.fault
	}
	if _, ok := g.module.Memory().Read(g.input, inputSize); !ok || g.input == 0 {
		return fmt.Errorf("input buffer of %d bytes is null or outside guest memory", inputSize)
	}
	start, params := g.module.ExportedFunction("trivet_start"), g.program.params
	if start == nil {
		return nil
	}
	g.module.Memory().Write(g.input, params)
	// It may compile a regular expression or fill a table, which no event would.
	defer func(budget uint64) { g.budget = budget }(g.budget)
	g.budget = fuelWithRuntime
	if status := g.call(start, uint64(len(params))); g.fault == nil && status != 0 {
		return fmt.Errorf("guest refused to start with status %d; see its log", int32(status))
	}
	g.module.Memory().Write(g.input, make([]byte, len(params))) // a short event must not end with them
	return g.fault
}

// Convert returns the concatenated rows for an event. They are valid until the next
// call. A call that fails returns no rows.
func (g *Guest) Convert(ctx context.Context, event []byte) ([]byte, error) {
	if len(event) > inputSize {
		return nil, fmt.Errorf("event has %d bytes, but a guest accepts at most %d", len(event), inputSize)
	}
	if err := g.restartAfterFault(ctx); err != nil {
		return nil, err
	}
	g.module.Memory().Write(g.input, event)
	return g.collectRows(g.event, uint64(len(event)))
}

// Tick calls trivet_tick, if the guest exports it, and returns rows like Convert.
func (g *Guest) Tick(ctx context.Context) ([]byte, error) {
	if g.tick == nil {
		return nil, nil
	}
	if err := g.restartAfterFault(ctx); err != nil {
		return nil, err
	}
	return g.collectRows(g.tick, uint64(g.program.now()))
}

func (g *Guest) collectRows(f api.Function, arg uint64) ([]byte, error) {
	g.rows = g.rows[:0]
	switch status := g.call(f, arg); {
	case g.fault != nil:
		return nil, restartError(g.fault)
	case status != 0:
		return nil, fmt.Errorf("guest reported failure %d; see its log", int32(status))
	}
	return g.rows, nil
}

// RestartSuffix ends the error of a call after which the guest is replaced.
const RestartSuffix = "; the guest restarts without its state"

func restartError(fault error) error {
	return fmt.Errorf("%w%s", fault, RestartSuffix)
}

func (g *Guest) restartAfterFault(ctx context.Context) error {
	if g.fault == nil {
		return nil
	}
	fresh, err := g.program.Start(ctx, int(g.rowSize))
	if err != nil {
		return err
	}
	err = g.Close()
	*g = *fresh
	return err
}
