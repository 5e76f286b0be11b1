// Package panics turns a panic into the failure of one unit of work: a call, a connection,
// an actor or a log entry. Recover only at those boundaries, and always log the result.
//
// [Recover], [RecoverTo], [Try], [Group], [Rerun] and [Handler] log the panic with its stack. [Catch] and
// [NewError] leave that to the caller. Code inside a boundary must release its locks with defer.
package panics

import (
	"errors"
	"fmt"
	"runtime/debug"
	"sync/atomic"

	"trivet/internal/runtime/bughook"
)

// An Error is a recovered panic.
type Error struct {
	// Value is the argument to panic.
	Value any
	// Stack is the stack of the goroutine at the point of the panic.
	Stack []byte

	logged atomic.Bool // by report
}

// Error returns the value of the panic, without the stack.
func (e *Error) Error() string { return fmt.Sprintf("panic: %v", e.Value) }

// Unwrap returns the value of the panic if it is an error.
func (e *Error) Unwrap() error {
	err, _ := e.Value.(error)
	return err
}

// NewError describes the panic with the value v. It must be called by the deferred function that
// recovered v, so that the stack still shows where the panic began.
func NewError(v any) *Error {
	if e, ok := v.(*Error); ok {
		return e // passed on from another goroutine
	}
	e := &Error{Value: v, Stack: debug.Stack()}
	count.Add(1)
	bughook.Recovered(v, e.Stack)
	return e
}

// Catch calls f and returns an [*Error] if f panics, or nil otherwise.
//
// To pass a helper goroutine's panic to its owner, wrap the helper in Catch, wait for it, and
// panic with the error, which preserves the original stack.
func Catch(f func()) (err error) {
	defer func() {
		if v := recover(); v != nil {
			err = NewError(v)
		}
	}()
	f()
	return nil
}

// Attrs returns the log attributes for err, with the stack if err wraps an [*Error].
func Attrs(err error) []any {
	attrs := []any{"err", err}
	if e, ok := errors.AsType[*Error](err); ok {
		attrs = append(attrs, "stack", string(e.Stack))
	}
	return attrs
}
