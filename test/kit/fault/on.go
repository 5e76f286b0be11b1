//go:build chaos

package fault

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"sync"
	"time"
)

// pollInterval is the minimum time between reads of the fault file.
const pollInterval = 5 * time.Millisecond

var state struct {
	sync.Mutex
	lastPoll time.Time
	faults   Faults
	// flushed is the value of seen that was last written.
	seen, flushed Seen
}

// record updates the counters. Rare faults and the first of each kind are flushed
// immediately, because the process may be killed next. Other faults are flushed at the
// next poll.
func record(count func(*Seen)) {
	state.Lock()
	defer state.Unlock()
	before := state.seen
	count(&state.seen)
	after := state.seen
	rare := before.Clock != after.Clock || before.Hung != after.Hung
	firstDelay := before.Delayed == 0 && after.Delayed > 0
	firstFailure := before.Failed == 0 && after.Failed > 0
	if rare || firstDelay || firstFailure {
		flush()
	}
}

// flush writes the counters if they have changed. The caller must lock state.
func flush() {
	path := os.Getenv("TRIVET_FAULTS")
	if path == "" || state.seen == state.flushed {
		return
	}
	raw, err := json.Marshal(state.seen)
	if err == nil {
		// Not fsutil.WriteFile: an fsync would add an unrequested disk delay.
		next := fmt.Sprint(path, SeenSuffix, ".", os.Getpid()) // a node's processes share the file
		if err = os.WriteFile(next, raw, 0o600); err == nil {
			err = os.Rename(next, path+SeenSuffix)
		}
	}
	if err != nil {
		fmt.Fprintf(os.Stderr, "write fault counters: %v\n", err)
		os.Exit(1)
	}
	state.flushed = state.seen
}

// current returns the active faults. It exits if the file is invalid, so that a
// test cannot pass without its faults.
func current() Faults {
	state.Lock()
	defer state.Unlock()
	if time.Since(state.lastPoll) < pollInterval {
		return state.faults
	}
	state.lastPoll = time.Now()
	flush()
	state.faults = Faults{}
	path := os.Getenv("TRIVET_FAULTS")
	if path == "" {
		return state.faults
	}
	b, err := os.ReadFile(path)
	if errors.Is(err, os.ErrNotExist) {
		return state.faults
	}
	if err == nil {
		err = json.Unmarshal(b, &state.faults)
	}
	if err != nil {
		fmt.Fprintf(os.Stderr, "read faults from %s: %v\n", path, err)
		os.Exit(1)
	}
	return state.faults
}

// Store is called before each Raft log write. If it returns an error, the write
// must fail with it.
func Store() error {
	f := current()
	if f.StoreHang {
		record(func(s *Seen) { s.Hung++ })
	}
	for f.StoreHang {
		time.Sleep(pollInterval)
		f = current()
	}
	if f.StoreDelay > 0 {
		record(func(s *Seen) { s.Delayed++ })
		time.Sleep(f.StoreDelay)
	}
	if f.StoreError != "" {
		record(func(s *Seen) { s.Failed++ })
		return errors.New(f.StoreError)
	}
	return nil
}

// PutConfig is called when the state machine has stored a key. See [Faults.PanicKey] and [Faults.HangKey].
func PutConfig(key string) {
	switch faults := current(); key {
	case faults.PanicKey:
		panic("planted fault")
	case faults.HangKey:
		select {}
	}
}

// Trace is called for each line of a kernel trace. See [Faults.TracePanic].
func Trace() {
	if current().TracePanic {
		panic("planted fault")
	}
}

// Reach is called at each [Place].
func Reach(place Place) {
	if current().PanicAt == place {
		panic("planted fault")
	}
	if current().HangOnceAt == place && os.Mkdir(os.Getenv("TRIVET_FAULTS")+".hung", 0o700) == nil {
		select {}
	}
	for current().HangAt == place {
		time.Sleep(10 * pollInterval)
	}
}
