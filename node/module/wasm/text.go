package wasm

import (
	"bytes"
	"context"
	"errors"
	"fmt"

	"github.com/tetratelabs/wazero/api"
)

// Text is an instance of a Tricorder guest, which converts each event to a string.
// It is not safe for concurrent use.
//
// Tricorder guests allocate their own input and output buffers. Their standard
// library frees the wrong one and so leaks memory on every event; see
// [Text.LowOnMemory].
type Text struct {
	*instance
	limit                                         uint32
	run, mallocInput, input, setLength, freeInput api.Function
	output, length, freeOutput                    api.Function
	stack                                         [1]uint64
}

// StartText instantiates a Tricorder guest that handles each event with the named
// function.
func (p *Program) StartText(ctx context.Context, function string) (*Text, error) {
	in, err := p.instantiate(ctx)
	if err != nil {
		return nil, err
	}
	t := &Text{instance: in, limit: p.pages << 16}
	get, set := []api.ValueType{i32}, []api.ValueType{i32}
	for _, f := range []struct {
		dst             *api.Function
		name            string
		params, results []api.ValueType
	}{
		{&t.mallocInput, "malloc_input_buf", set, get},
		{&t.input, "get_input_buf", nil, get},
		{&t.setLength, "set_input_buf_len", set, nil},
		{&t.freeInput, "free_input_buf", nil, nil},
		{&t.output, "get_output_buf", nil, get},
		{&t.length, "get_output_buf_len", nil, get},
		{&t.freeOutput, "free_output_buf", nil, nil},
	} {
		if !p.exports(f.name, f.params, f.results) {
			return nil, errors.Join(fmt.Errorf("export %s is missing or has the wrong signature", f.name), t.Close())
		}
		*f.dst = in.module.ExportedFunction(f.name)
	}
	if !p.exports(function, nil, nil) && !p.exports(function, nil, get) {
		return nil, errors.Join(fmt.Errorf("guest does not export a function %q without parameters", function), t.Close())
	}
	t.run = in.module.ExportedFunction(function)
	return t, nil
}

// Close releases the instance.
func (t *Text) Close() error { return t.module.Close(context.Background()) }

// LowOnMemory reports whether the instance is near its memory limit and should be
// replaced.
func (t *Text) LowOnMemory() bool { return t.module.Memory().Size() > t.limit/4*3 }

// Row returns the guest's output for an event, up to the first NUL byte. An empty
// result means that the guest filtered the event out.
func (t *Text) Row(ctx context.Context, event []byte) (row []byte, err error) {
	invoke := func(f api.Function, arg int) uint32 {
		if err == nil {
			t.stack[0] = uint64(arg)
			err = t.call(ctx, f, t.stack[:])
		}
		return uint32(t.stack[0])
	}
	invoke(t.mallocInput, len(event))
	if offset := invoke(t.input, 0); err == nil && !t.module.Memory().Write(offset, event) {
		err = errors.New("input buffer is outside guest memory")
	}
	invoke(t.setLength, len(event))
	invoke(t.run, 0)
	offset, size := invoke(t.output, 0), invoke(t.length, 0)
	if out, ok := t.module.Memory().Read(offset, size); ok {
		out, _, _ = bytes.Cut(out, []byte{0})
		row = bytes.Clone(out)
	} else if err == nil {
		err = fmt.Errorf("output of %d bytes at address %d is outside guest memory", size, offset)
	}
	invoke(t.freeOutput, 0)
	invoke(t.freeInput, 0)
	return row, err
}
