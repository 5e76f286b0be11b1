//go:build linux

package instance

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"trivet/internal/module/modbundle"
)

// minEventHeader is the least number of bytes that a buffer needs for an event, besides its data.
const minEventHeader = 8

// FailurePrefix begins the lines for [Config.Log] that are not the guest's.
const FailurePrefix = "event conversion failed: "

// A task is periodic work of the event loop.
type task struct {
	every time.Duration
	next  time.Time
	run   func() error
}

func (i *Instance) listTasks() []task {
	m, now := i.cfg.Bundle.Manifest, time.Now()
	var tasks []task
	for _, p := range m.Programs {
		if p.Attach == modbundle.Iterator {
			every := time.Duration(p.Every) * time.Second
			tasks = append(tasks, task{every, now, func() error { return i.iterate(p.Name) }})
		}
	}
	add := func(every time.Duration, run func() error) { tasks = append(tasks, task{every, now.Add(every), run}) }
	for _, o := range i.outputs {
		if poll := o.Table.Poll; poll != nil {
			add(poll.Interval(), func() error { return i.poll(o) })
		}
	}
	add(mapCheckInterval, func() error { i.probe.CheckMaps(); return nil })
	add(tickInterval, i.tick)
	if g := i.outputs[0].gate; g != nil {
		// A late admission loses events. After a late exclusion, the node still omits the rows.
		add(flushInterval, func() error { g.forget(false); return nil })
		add(tickInterval, func() error { g.forget(true); return nil })
	}
	add(flushInterval, func() error { i.countUndelivered(); return i.flush() })
	return tasks
}

// processEvents converts events to rows until ctx is done.
func (i *Instance) processEvents(ctx context.Context) error {
	var rate sampler
	for tasks := i.listTasks(); ctx.Err() == nil; {
		deadline, err := runTasks(tasks)
		if err == nil {
			err = i.probe.Wait(time.Until(deadline))
		}
		if err == nil {
			err = rate.adjust(i)
		}
		if err == nil {
			err = i.readEvents(deadline)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// runTasks runs the tasks that are due, and returns when the next one will be.
func runTasks(tasks []task) (next time.Time, err error) {
	now := time.Now()
	for n := range tasks {
		t := &tasks[n]
		if !now.Before(t.next) {
			if err := t.run(); err != nil {
				return next, err
			}
			t.next = t.next.Add(t.every)
			if time.Now().After(t.next) {
				t.next = time.Now().Add(t.every)
			}
		}
		if n == 0 || t.next.Before(next) {
			next = t.next
		}
	}
	return next, nil
}

// readEvents converts the buffered events. With each buffer, it stops at the first batch that
// ends after the deadline.
func (i *Instance) readEvents(deadline time.Time) (err error) {
	for _, o := range i.outputs {
		o.rows.decoder.ReadClocks()
		began, interrupted := readMonotonic(), false
		o.markEnd(began)
		o.Events.Read(func(event []byte, monotonic uint64) bool {
			o.unread -= len(event) + minEventHeader
			if monotonic != 0 {
				o.rows.decoder.SetTime(monotonic)
			}
			if (o.onlySize != 0 && len(event) != o.onlySize) || !o.gate.admits(event) {
				i.rejected++
				return true
			}
			if o.put(event) {
				return true
			}
			err = i.flushAndPut(o, event)
			interrupted = err != nil || !time.Now().Before(deadline)
			return !interrupted
		})
		switch {
		case err != nil:
			return err
		case !interrupted:
			o.readUntil, o.unread = began, 0
		case o.unread <= 0:
			o.readUntil = max(o.readUntil, o.markedAt) // a buffer that is never empty still advances
		}
	}
	return nil
}

// markEnd marks the current end of the buffer, unless an earlier mark is still ahead. Once the buffer
// is read up to the mark, so are all events from before now.
func (o *output) markEnd(now time.Duration) {
	if o.unread <= 0 {
		o.markedAt = now
		o.unread, _ = o.Events.Backlog()
	}
}

func (o *output) put(event []byte) bool {
	if !o.converter.put(event) {
		return false
	}
	o.buffered++
	return true
}

// flushAndPut makes room for an event that did not fit.
func (i *Instance) flushAndPut(o *output, event []byte) error {
	err := i.flush()
	if err != nil || !o.put(event) {
		i.countEvents(0, 1)
	}
	return err
}

// flush passes the buffered events to the sink. It returns an error once conversions
// have failed too often.
func (i *Instance) flush() (failure error) {
	watermark := readMonotonic()
	for n, o := range i.outputs {
		lost, err := o.converter.flush()
		watermark = min(watermark, o.readUntil)
		if n == 0 && i.program != nil && o.buffered > 2*lost {
			i.failures = i.failures[:0] // a guest that handles most events keeps running
		}
		o.rows.send()
		i.countEvents(o.buffered-lost, lost)
		o.buffered, failure = 0, errors.Join(failure, err)
	}
	i.mu.Lock()
	i.counters.Watermark = max(i.counters.Watermark, watermark)
	i.mu.Unlock()
	defer i.notifyFlushed() // after the cause, so that no count of a failure lacks one
	return i.recordFailure(failure)
}

func (i *Instance) tick() error {
	i.countMisses()
	if err := i.flush(); err != nil {
		return err
	}
	o := i.outputs[0] // only it can have a guest or a decoder
	err := o.converter.tick()
	if err != nil {
		i.mu.Lock()
		i.counters.FailedTicks++
		i.mu.Unlock()
	}
	o.rows.send()
	defer i.notifyFlushed()
	return i.recordFailure(err)
}

// poll passes the changes of a polled map to the sink. Its rows have the same time.
func (i *Instance) poll(o *output) error {
	entries := 0
	send := func() {
		o.rows.send()
		i.countEvents(entries, 0)
		i.notifyFlushed()
		entries = 0
	}
	defer send()
	o.rows.decoder.ReadClocks()
	err := o.Poller.Poll(o.entries.Disposable(), func(key, current, previous []byte) {
		var n int
		o.rows.block.Data, n = o.entries.AppendEntry(o.rows.block.Data, key, current, previous)
		o.rows.block.Len += n
		entries += min(n, 1)
		if o.rows.full() {
			send()
		}
	})
	if err != nil {
		return fmt.Errorf("poll map: %w", err)
	}
	return nil
}

// iterate runs an iterator program. If it is the source of a table, each record or, with
// variable framing, each line that it writes is an event.
func (i *Instance) iterate(program string) error {
	table := slices.IndexFunc(i.outputs, func(o *output) bool { return slices.Contains(o.Table.EventSources(), program) })
	return i.probe.Iterate(program, func(r io.Reader) (err error) {
		if table < 0 {
			_, err = io.Copy(io.Discard, r)
			return err
		}
		o := i.outputs[table]
		o.rows.decoder.ReadClocks()
		events := bufio.NewScanner(r)
		if o.Table.Framing != modbundle.Variable {
			events.Split(splitRecords(o.rows.size))
		}
		for err == nil && events.Scan() {
			if !o.gate.admits(events.Bytes()) {
				i.rejected++
			} else if !o.put(events.Bytes()) {
				err = i.flushAndPut(o, events.Bytes())
			}
		}
		return errors.Join(err, events.Err())
	})
}

func splitRecords(size int) bufio.SplitFunc {
	return func(data []byte, atEOF bool) (int, []byte, error) {
		n := min(size, len(data))
		if n == 0 || (n < size && !atEOF) {
			return 0, nil, nil
		}
		return n, data[:n], nil
	}
}

func (o *output) hasBacklog() bool {
	used, _ := o.Events.Backlog()
	return used > 0
}

// drain reads the remaining output after the programs are detached. If the module has
// failed, it only counts the events.
func (i *Instance) drain(failed bool) (err error) {
	// A program that is still running can hold a reservation.
	for attempt := 0; attempt < 1000; attempt++ {
		if failed {
			for _, o := range i.outputs {
				o.Events.Read(func([]byte, uint64) bool { i.countEvents(0, 1); return true })
			}
		} else {
			failed = i.readEvents(time.Now().Add(time.Minute)) != nil
		}
		if !slices.ContainsFunc(i.outputs, (*output).hasBacklog) {
			break
		}
		time.Sleep(time.Millisecond)
	}
	for _, o := range i.outputs {
		if o.entries != nil {
			err = errors.Join(err, i.poll(o))
		}
	}
	i.probe.CheckMaps()
	i.countMisses()
	i.countUndelivered()
	i.drained = true
	// Failures are counted and reported, and the instance is stopping anyway.
	if i.flush() == nil && !failed {
		_ = i.tick()
	}
	return err
}

// recordFailure logs a non-nil conversion error. It returns an error once the
// failure limit is reached.
func (i *Instance) recordFailure(err error) error {
	if err == nil {
		return nil
	}
	i.cfg.Log(FailurePrefix + err.Error())
	if i.cfg.Failed != nil {
		i.cfg.Failed(err)
	}
	if !i.hasFailed {
		i.hasFailed = true
		i.warn(fmt.Sprintf("some events were not converted to rows; the first error was: %v", err))
	}
	i.failures = append(i.failures, time.Now())
	if len(i.failures) < maxFailures {
		return nil
	}
	if elapsed := time.Since(i.failures[0]); elapsed <= failureWindow {
		// This can end a rollout before it has asked for counts.
		c := i.Counters()
		return fmt.Errorf("event conversion failed %d times in %s; %d of %d events failed: %w",
			maxFailures, elapsed.Round(time.Millisecond), c.Failed, c.Failed+c.Processed, err)
	}
	i.failures = i.failures[1:]
	return nil
}
