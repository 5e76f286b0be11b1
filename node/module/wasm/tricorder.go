//go:build linux

package wasm

import (
	"context"
	"errors"
	"fmt"

	"github.com/tetratelabs/wazero/api"
)

// A Tricorder runs the guest of a Tricorder module, which converts each event to at
// most one value. It is not safe for concurrent use.
//
// Tricorder's guest library never frees an output buffer, so the instance is
// replaced when it nears its memory limit, as well as after a fault.
type Tricorder struct {
	*instance
	program  *Program
	function string
	warn     func(string)
	// restartAt is the memory size in bytes above which the instance is replaced.
	restartAt uint32

	run                                         api.Function
	mallocInput, input, setInputLen, freeInput  api.Function
	output, outputLen, setOutputLen, freeOutput api.Function
}

// StartTricorder instantiates a guest that handles each event with the named
// function. It calls warn when the guest loses its state for lack of memory. The
// caller must close the result.
func (p *Program) StartTricorder(ctx context.Context, function string, warn func(string)) (*Tricorder, error) {
	if !p.exports(function, nil, nil) && !p.exports(function, nil, oneI32) {
		return nil, fmt.Errorf("guest does not export a function %q without parameters", function)
	}
	in, err := p.instantiate(ctx)
	if err != nil {
		return nil, err
	}
	var required []signature
	find := func(name string, params, results []api.ValueType) api.Function {
		required = append(required, signature{name, params, results})
		return in.module.ExportedFunction(name)
	}
	t := &Tricorder{
		instance: in, program: p, function: function, warn: warn,
		restartAt:    max(p.softLimit(), in.module.Memory().Size()),
		run:          in.module.ExportedFunction(function),
		mallocInput:  find("malloc_input_buf", oneI32, oneI32),
		input:        find("get_input_buf", nil, oneI32),
		setInputLen:  find("set_input_buf_len", oneI32, nil),
		freeInput:    find("free_input_buf", nil, nil),
		output:       find("get_output_buf", nil, oneI32),
		outputLen:    find("get_output_buf_len", nil, oneI32),
		setOutputLen: find("set_output_buf_len", oneI32, nil),
		freeOutput:   find("free_output_buf", nil, nil),
	}
	if err := p.require(required); err != nil {
		return nil, errors.Join(err, t.Close())
	}
	return t, nil
}

// Convert returns the guest's output for an event, which is valid until the next
// call. It is empty if the guest wrote nothing.
func (t *Tricorder) Convert(ctx context.Context, event []byte) ([]byte, error) {
	if err := t.restartIfNeeded(ctx); err != nil {
		return nil, err
	}
	t.call(t.mallocInput, uint64(len(event)))
	if at := t.call(t.input, 0); t.fault == nil && (at == 0 || !t.module.Memory().Write(at, event)) {
		t.fault = errors.New("guest's input buffer is null or outside its memory")
	}
	t.call(t.setInputLen, uint64(len(event)))
	// The previous output is still there, and must not be repeated.
	t.call(t.setOutputLen, 0)
	t.call(t.run, 0)
	out, ok := t.module.Memory().Read(t.call(t.output, 0), t.call(t.outputLen, 0))
	if !ok && t.fault == nil {
		t.fault = errors.New("guest's output is outside its memory")
	}
	t.rows = append(t.rows[:0], out...)
	t.call(t.freeOutput, 0)
	t.call(t.freeInput, 0)
	if t.fault != nil {
		return nil, restartError(t.fault)
	}
	return t.rows, nil
}

func (t *Tricorder) restartIfNeeded(ctx context.Context) error {
	if t.fault == nil {
		if t.module.Memory().Size() <= t.restartAt {
			return nil
		}
		t.warn("the guest leaks memory and was restarted; any state that it keeps between events was reset")
	}
	fresh, err := t.program.StartTricorder(ctx, t.function, t.warn)
	if err != nil {
		return err
	}
	err = t.Close()
	*t = *fresh
	return err
}
