package wasm

import (
	"bytes"
	"context"
	"errors"
	"fmt"

	"github.com/tetratelabs/wazero/api"
)

// Text is an instance of a published module's program, which makes a text of each event.
// It has one owner.
//
// Such programs own the memory for both and have functions for it. Their usual library
// frees the wrong one of the two, so that each event costs some memory for good: see Worn.
type Text struct {
	*instance
	limit                                    uint32
	run, takeInput, input, setLength, forget api.Function
	output, length, forgetOutput             api.Function
	stack                                    [1]uint64
}

// StartText makes an instance whose function of that name is called for each event.
func (p *Program) StartText(ctx context.Context, function string) (*Text, error) {
	in, err := p.instance(ctx)
	if err != nil {
		return nil, err
	}
	t := &Text{instance: in, limit: p.pages << 16}
	get, set := []api.ValueType{i32}, []api.ValueType{i32}
	for _, f := range []struct {
		into            *api.Function
		name            string
		params, results []api.ValueType
	}{
		{&t.takeInput, "malloc_input_buf", set, get},
		{&t.input, "get_input_buf", nil, get},
		{&t.setLength, "set_input_buf_len", set, nil},
		{&t.forget, "free_input_buf", nil, nil},
		{&t.output, "get_output_buf", nil, get},
		{&t.length, "get_output_buf_len", nil, get},
		{&t.forgetOutput, "free_output_buf", nil, nil},
	} {
		if !p.has(f.name, f.params, f.results) {
			return nil, errors.Join(fmt.Errorf("it does not export %s as it should", f.name), t.Close())
		}
		*f.into = in.module.ExportedFunction(f.name)
	}
	if !p.has(function, nil, nil) && !p.has(function, nil, get) {
		return nil, errors.Join(fmt.Errorf("it has no function %q without parameters", function), t.Close())
	}
	t.run = in.module.ExportedFunction(function)
	return t, nil
}

// Close ends the instance.
func (t *Text) Close() error { return t.module.Close(context.Background()) }

// Worn says that memory runs out, and the instance should make room for a fresh one.
func (t *Text) Worn() bool { return t.module.Memory().Size() > t.limit/4*3 }

// Row returns what the guest makes of an event, up to the first zero; empty: nothing.
func (t *Text) Row(ctx context.Context, event []byte) (row []byte, err error) {
	ask := func(f api.Function, arg int) uint32 {
		if err == nil {
			t.stack[0] = uint64(arg)
			err = t.call(ctx, f, t.stack[:])
		}
		return uint32(t.stack[0])
	}
	ask(t.takeInput, len(event))
	if at := ask(t.input, 0); err == nil && !t.module.Memory().Write(at, event) {
		err = errors.New("it has no memory for an event")
	}
	ask(t.setLength, len(event))
	ask(t.run, 0)
	at, size := ask(t.output, 0), ask(t.length, 0)
	if out, ok := t.module.Memory().Read(at, size); ok {
		out, _, _ = bytes.Cut(out, []byte{0})
		row = bytes.Clone(out)
	} else if err == nil {
		err = fmt.Errorf("its output is %d bytes at %d, where it has no memory", size, at)
	}
	ask(t.forgetOutput, 0)
	ask(t.forget, 0)
	return row, err
}
