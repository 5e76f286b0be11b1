package instance

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"trivet/internal/module/modbundle"
)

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
	if m.Poll != nil {
		add(m.Poll.Interval(), i.poll)
	}
	add(mapCheckInterval, func() error { i.probe.CheckMaps(); return nil })
	add(tickInterval, i.tick)
	add(flushInterval, func() error { i.countUndelivered(); return i.flush() })
	return tasks
}

// processEvents converts events to rows until ctx is done.
func (i *Instance) processEvents(ctx context.Context) error {
	var rate sampler
	for tasks := i.listTasks(); ctx.Err() == nil; {
		deadline, err := runTasks(tasks)
		if err == nil {
			err = i.probe.Events.Wait(time.Until(deadline))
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

// readEvents converts the buffered events. It stops at the first batch that ends after
// the deadline.
func (i *Instance) readEvents(deadline time.Time) (err error) {
	i.rows.decoder.ReadClocks()
	i.probe.Events.Read(func(event []byte, monotonic uint64) bool {
		if monotonic != 0 {
			i.rows.decoder.SetTime(monotonic)
		}
		if i.onlySize != 0 && len(event) != i.onlySize {
			i.otherTypes++
			return true
		}
		if i.put(event) {
			return true
		}
		err = i.flushAndPut(event)
		return err == nil && time.Now().Before(deadline)
	})
	return err
}

func (i *Instance) put(event []byte) bool {
	if !i.converter.put(event) {
		return false
	}
	i.buffered++
	return true
}

// flushAndPut makes room for an event that did not fit.
func (i *Instance) flushAndPut(event []byte) error {
	err := i.flush()
	if err != nil || !i.put(event) {
		i.countEvents(0, 1)
	}
	return err
}

// flush passes the buffered events to the sink. It returns an error once conversions
// have failed too often.
func (i *Instance) flush() error {
	lost, err := i.converter.flush()
	if i.program != nil && i.buffered > 2*lost {
		i.failures = i.failures[:0] // a guest that handles most events keeps running
	}
	i.rows.send()
	i.countEvents(i.buffered-lost, lost)
	i.buffered = 0
	i.notifyFlushed()
	return i.recordFailure(err)
}

func (i *Instance) tick() error {
	i.countMisses()
	if err := i.flush(); err != nil {
		return err
	}
	err := i.converter.tick()
	i.rows.send()
	i.notifyFlushed()
	return i.recordFailure(err)
}

// poll passes the changes of the polled map to the sink. Its rows have the same time.
func (i *Instance) poll() error {
	entries := 0
	send := func() {
		i.rows.send()
		i.countEvents(entries, 0)
		i.notifyFlushed()
		entries = 0
	}
	defer send()
	i.rows.decoder.ReadClocks()
	evict := i.table.Disposable() && !i.cfg.Bundle.Manifest.Poll.Keep
	err := i.probe.Poller.Poll(evict, func(key, current, previous []byte) {
		var n int
		i.rows.block.Data, n = i.table.AppendEntry(i.rows.block.Data, key, current, previous)
		i.rows.block.Len += n
		entries += min(n, 1)
		if i.rows.full() {
			send()
		}
	})
	if err != nil {
		return fmt.Errorf("poll map: %w", err)
	}
	return nil
}

// iterate runs an iterator program. If it is the module's output, each record or, with
// variable framing, each line that it writes is an event.
func (i *Instance) iterate(program string) error {
	m := i.cfg.Bundle.Manifest
	i.rows.decoder.ReadClocks()
	return i.probe.Iterate(program, func(r io.Reader) (err error) {
		if m.Events != program {
			_, err = io.Copy(io.Discard, r)
			return err
		}
		events := bufio.NewScanner(r)
		if m.Framing != modbundle.Variable {
			events.Split(splitRecords(i.rows.size))
		}
		for err == nil && events.Scan() {
			if !i.put(events.Bytes()) {
				err = i.flushAndPut(events.Bytes())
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

// drain reads the remaining output after the programs are detached. If the module has
// failed, it only counts the events.
func (i *Instance) drain(failed bool) (err error) {
	// A program that is still running can hold a reservation.
	for attempt := 0; attempt < 1000; attempt++ {
		if failed {
			i.probe.Events.Read(func([]byte, uint64) bool { i.countEvents(0, 1); return true })
		} else {
			failed = i.readEvents(time.Now().Add(time.Minute)) != nil
		}
		if used, _ := i.probe.Events.Backlog(); used == 0 {
			break
		}
		time.Sleep(time.Millisecond)
	}
	if i.table != nil {
		err = i.poll()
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
	i.cfg.Log(fmt.Sprintf("event conversion failed: %v", err))
	if !i.hasFailed {
		i.hasFailed = true
		i.warn(fmt.Sprintf("some events were not converted to rows; the first error was: %v", err))
	}
	i.failures = append(i.failures, time.Now())
	if len(i.failures) < maxFailures {
		return nil
	}
	if elapsed := time.Since(i.failures[0]); elapsed <= failureWindow {
		return fmt.Errorf("event conversion failed %d times in %s: %w", maxFailures, elapsed.Round(time.Millisecond), err)
	}
	i.failures = i.failures[1:]
	return nil
}
