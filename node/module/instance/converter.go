//go:build linux

package instance

import (
	"context"
	"time"

	"trivet/node/module/row"
)

// A converter turns events into rows, which it adds to the rowBuffer of its output.
type converter interface {
	// put converts an event. It returns false, without doing so, if the current batch
	// must be flushed first.
	put(event []byte) bool
	// flush ends the batch and returns the number of its events that failed.
	flush() (lost int, err error)
	// tick is called about once a second, and at stop.
	tick() error
	close() error
}

// clockStride is the number of events between checks of a batch's age. Reading the
// clock costs as much as a simple guest.
const clockStride = 16

// guestConverter is the converter for modules with a guest.
type guestConverter struct {
	rows            *rowBuffer
	onEvent         func(event []byte) error
	onTick, onClose func() error

	// A batch ends at its first error, or when it is full or old.
	events  int
	started time.Time
	err     error
}

func (c *guestConverter) put(event []byte) bool {
	if c.events == 0 {
		c.started = time.Now()
	} else if c.err != nil || c.rows.full() || c.isFlushDue() {
		return false
	}
	c.events++
	c.err = c.onEvent(event)
	return true
}

// isFlushDue reads the clock only once in clockStride events.
func (c *guestConverter) isFlushDue() bool {
	return c.events%clockStride == 0 && time.Since(c.started) > flushInterval
}

func (c *guestConverter) flush() (lost int, err error) {
	err, c.err, c.events = c.err, nil, 0
	if err != nil {
		return 1, err
	}
	return 0, nil
}

func (c *guestConverter) tick() error  { return c.onTick() }
func (c *guestConverter) close() error { return c.onClose() }

// startGuest returns the converter for the module's guest, which outlives ctx.
func (i *Instance) startGuest(ctx context.Context, rows *rowBuffer) (*guestConverter, error) {
	if i.cfg.Bundle.Manifest.WasmFunction != "" {
		return i.startTricorderGuest(ctx, rows)
	}
	guest, err := i.program.Start(ctx, rows.size)
	if err != nil {
		return nil, err
	}
	appendRows := func(records []byte, err error) error {
		rows.appendRecords(records)
		return err
	}
	return &guestConverter{
		rows:    rows,
		onEvent: func(event []byte) error { return appendRows(guest.Convert(ctx, event)) },
		onTick:  func() error { return appendRows(guest.Tick(ctx)) },
		onClose: func() error { return guest.Close() }, // a restart replaces the receiver
	}, nil
}

func (i *Instance) startTricorderGuest(ctx context.Context, rows *rowBuffer) (*guestConverter, error) {
	m, block := i.cfg.Bundle.Manifest, &rows.block
	guest, err := i.program.StartTricorder(ctx, m.WasmFunction, i.warn)
	if err != nil {
		return nil, err
	}
	convert := func(event []byte) error {
		output, err := guest.Convert(ctx, event)
		if err != nil {
			return err
		}
		data, err := row.AppendTricorder(block.Data, m.Columns, time.Now(), output)
		if len(data) > len(block.Data) {
			block.Data, block.Len = data, block.Len+1
		}
		return err
	}
	return &guestConverter{
		rows:    rows,
		onEvent: convert,
		onTick:  func() error { return nil },
		onClose: func() error { return guest.Close() },
	}, nil
}
