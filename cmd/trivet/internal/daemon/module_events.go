//go:build linux

package daemon

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"trivet/cmd/trivet/internal/cli/module"
	"trivet/internal/module/modbundle"
	"trivet/internal/output/outfile"
	"trivet/internal/output/render"
	"trivet/node/module/eventfile"
	"trivet/node/module/instance"
	"trivet/rowset"
)

// runAndSave is like run, and also saves the guest's events. It replaces an older file only if
// the module has started.
func (r *moduleRun) runAndSave(ctx context.Context, b *modbundle.Bundle) error {
	// Events can hold secrets, so the file is private, but it is meant to be read without sudo.
	var file *os.File
	err := module.AsCaller(func() (err error) {
		if info, err := os.Lstat(r.saveEvents); err == nil && !info.Mode().IsRegular() {
			return render.Usagef("%s is not a regular file", r.saveEvents)
		}
		if err := cmp.Or(outfile.RefuseStdout("--save-events", r.saveEvents), outfile.Check(r.saveEvents)); err != nil {
			return err
		}
		file, err = os.CreateTemp(filepath.Dir(r.saveEvents), filepath.Base(r.saveEvents)+".*")
		return err
	})
	if err != nil {
		return fmt.Errorf("save events: %w", err)
	}
	defer func() { _ = module.AsCaller(func() error { return os.Remove(file.Name()) }) }() // it may have been renamed
	defer file.Close()
	events, err := eventfile.NewWriter(file, b)
	if err != nil {
		return err
	}
	// The events on which a guest has failed are the most useful ones, so they are kept too.
	runErr := r.run(ctx, b, events)
	if !r.started {
		return runErr
	}
	err = cmp.Or(events.Close(), file.Close())
	if err == nil {
		err = module.AsCaller(func() error { return outfile.Move(file.Name(), r.saveEvents) })
	}
	if err != nil {
		return errors.Join(runErr, fmt.Errorf("save events: %w", err))
	}
	r.app.Printer().Notef("Saved the events to %s. Feed them to a guest with --events.", r.saveEvents)
	return runErr
}

// replay prints the rows that b's guest makes of saved events.
func (r *moduleRun) replay(ctx context.Context, b *modbundle.Bundle) error {
	file, err := os.Open(r.events)
	if err != nil {
		return fmt.Errorf("read events: %w", err)
	}
	defer file.Close()
	calls, err := eventfile.NewReader(file, b)
	if err != nil {
		return fmt.Errorf("read %s: %w", r.events, err)
	}
	printer, err := r.output.NewPrinter(r.app.Printer(), false)
	if err != nil {
		return err
	}
	conditions, err := r.filters.Conditions(r.app)
	if err != nil {
		return err
	}
	// The saved process IDs mean nothing on this machine, so the rows get no names of pods.
	filter, err := r.newFilter(conditions, b.Manifest.Split()[0].Schema())
	if err != nil {
		return err
	}
	printing, stop := context.WithCancel(ctx)
	defer stop()
	counters, err := instance.Replay(printing, instance.Config{
		Bundle: b,
		Log:    func(line string) { r.app.Printer().Notef("%s", line) },
		Warn:   func(message string) { r.app.Warn(message) },
		Sink: func(_ int, rows rowset.Block) {
			rows, _ = filter.Apply(rows) // newFilter has tried these columns
			r.matched += uint64(rows.Len)
			if printer.Write("", rows) != nil {
				stop() // Close returns the error
			}
		},
	}, calls)
	if err := cmp.Or(err, printer.Close(), ctx.Err()); err != nil {
		return err
	}
	return r.summarize(counters)
}
