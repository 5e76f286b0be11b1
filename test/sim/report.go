//go:build linux

// This file prints the runs of "make sim".

package sim

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"strings"
	"time"

	"golang.org/x/term"
)

// SearchFor tries fresh seeds for duration, and prints the progress and the verdict. It returns
// an error if an invariant was broken, or if an operation was never struck.
func SearchFor(ctx context.Context, o Options, duration time.Duration) error {
	o.Seed = uint64(rand.Uint32())
	fmt.Printf("Simulating three servers and their clients for %s, from seed %d.\n", duration, o.Seed)
	start, progress := time.Now(), newProgressLine()
	s := Search(o, func(s Summary, _ int) bool {
		progress(describeSearch(s))
		return time.Since(start) < duration && ctx.Err() == nil
	})
	fmt.Fprintln(os.Stderr)
	if s.Failed != nil {
		return reportFailure(*s.Failed, o.Inject)
	}
	if missing := findZeros(s.strikeFields()); len(missing) > 0 && ctx.Err() == nil {
		return fmt.Errorf("%d seeds had no %s; search for longer", s.Runs, strings.Join(missing, ", and no "))
	}
	fmt.Printf("\nPASS: %s.\n\nThe runs had %s.\n\nThese invariants held throughout:\n  %s\n",
		describeSearch(s), &s.Counts, strings.Join(Invariants, "\n  "))
	return ctx.Err()
}

func describeSearch(s Summary) string {
	return fmt.Sprintf("%d seeds, %s of simulated time, %d faults", s.Runs, s.Simulated.Round(time.Second), s.Faults)
}

// newProgressLine returns a function that shows its text in place on a terminal, and otherwise now and then.
func newProgressLine() func(string) {
	format, interval, last := "%s\n", 10*time.Second, time.Now()
	if term.IsTerminal(int(os.Stderr.Fd())) {
		format, interval = "\r%-70s", 0
	}
	return func(text string) {
		if time.Since(last) >= interval {
			fmt.Fprintf(os.Stderr, format, text)
			last = time.Now()
		}
	}
}

// Replay runs one seed and prints its trace. It returns an error if an invariant was broken.
func Replay(o Options) error {
	simulator := New()
	r := simulator.Run(o)
	if r.Failure != "" {
		_, r = simulator.Shrink(o, r)
		return reportFailure(r, o.Inject)
	}
	fmt.Printf("%s\n\nPASS: seed %d kept every invariant through %d faults in %s of simulated time (trace %x).\n",
		strings.Join(r.Story, "\n"), r.Seed, r.Faults, r.At.Round(time.Second), r.Hash)
	return nil
}

func reportFailure(r Result, bug Bug) error {
	replay := fmt.Sprint("make sim SEED=", r.Seed)
	if bug != NoBug {
		replay += " PLANT=" + bug.String()
	}
	fmt.Printf("FAIL: %s.\nTo replay it: %s\n\nShrunk to %d faults (trace %x):\n%s\n%10s  %s\n",
		r.Failure, replay, r.Faults, r.Hash, strings.Join(r.Story, "\n"), "FAIL", r.Failure)
	return errors.New("an invariant was broken")
}
