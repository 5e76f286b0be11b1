//go:build linux

package ftrace

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"trivet/internal/timing/tick"
)

const (
	// eventPIDFile restricts events to the listed threads. Unlike a list that was never
	// set, one whose threads have all ended matches nothing.
	eventPIDFile = "set_event_pid"
	// relistInterval is the most that a trace misses of a process whose parent it does not cover.
	relistInterval = time.Second
)

// These options make the kernel add the children of listed threads, and remove those that end.
const eventForkOption, functionForkOption = "options/event-fork", "options/function-fork"

// Threads is a changing set of threads.
type Threads interface {
	// List returns at least one ID of the initial PID namespace, or an error.
	List() ([]uint32, error)
	Close()
}

// restrictThreads limits the trace to the threads of p, if it has any.
func (r *Recording) restrictThreads(p plan) (err error) {
	if p.threads == nil {
		return nil
	}
	if !slices.Contains([]string{tracerNop, tracerFunction, tracerGraph}, p.tracer) {
		return badFilter("tracer %.40q cannot be restricted to workloads", p.tracer)
	}
	r.threads, err = p.threads()
	if err != nil {
		return err
	}
	options := []string{eventForkOption}
	r.pidFiles = []string{eventPIDFile}
	if p.tracer != tracerNop {
		options, r.pidFiles = append(options, functionForkOption), append(r.pidFiles, pidFilterFile)
	}
	for _, option := range options {
		err = errors.Join(err, writeSetting(r.dir, option, "1"))
	}
	for _, file := range r.pidFiles {
		err = errors.Join(err, writeSetting(r.dir, file))
	}
	if err != nil {
		return tracefsError("prepare trace: %w", err)
	}
	return r.addThreads()
}

// addThreads appends the threads that the kernel's lists lack. Replacing a list would trace everything for a moment.
func (r *Recording) addThreads() error {
	ids, err := r.threads.List()
	if err != nil {
		return err
	}
	for _, file := range r.pidFiles {
		if err := appendMissing(r.dir, file, ids); err != nil {
			return tracefsError("select threads: %w", err)
		}
	}
	return nil
}

func appendMissing(dir, file string, ids []uint32) error {
	text, err := readSetting(dir, file)
	if err != nil {
		return err
	}
	listed := make(map[string]bool)
	for id := range strings.FieldsSeq(text) {
		listed[id] = true
	}
	var missing []byte
	for _, id := range ids {
		if text := strconv.Itoa(int(id)); !listed[text] {
			missing = append(missing, text+"\n"...)
		}
	}
	if len(missing) == 0 {
		return nil
	}
	f, err := os.OpenFile(filepath.Join(dir, file), os.O_WRONLY|os.O_APPEND, 0)
	if err != nil {
		return err
	}
	_, err = f.Write(missing)
	return errors.Join(err, f.Close())
}

// followThreads adds the threads that the runtime starts, such as a restarted container's, until ctx is done.
func (r *Recording) followThreads(ctx context.Context) {
	for r.threads != nil && tick.Wait(ctx, relistInterval) == nil {
		_ = r.addThreads() // there may be none until the next restart
	}
}
