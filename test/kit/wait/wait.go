// Package wait polls for conditions that offer no event to synchronize on.
package wait

import (
	"context"
	"errors"
	"testing"
	"time"

	_ "trivet/test/kit/strict" // fails the run on a recovered panic or a blocked actor
)

// Timeout bounds [Until]. Only a failing test should reach it.
const Timeout = time.Minute

// Poll pauses for twice the duration of the last check, within these bounds, so that a
// check that starts a process does not starve the system under test.
const (
	minPause = 10 * time.Millisecond
	maxPause = 250 * time.Millisecond
)

// Poll calls check until it returns nil. If ctx is done first, Poll returns the
// last error from check.
func Poll(ctx context.Context, check func() error) error {
	for {
		start := time.Now()
		err := check()
		if err == nil {
			return nil
		}
		select {
		case <-time.After(min(max(2*time.Since(start), minPause), maxPause)):
		case <-ctx.Done():
			return err
		}
	}
}

// For fails the test unless check returns nil within timeout. The failure
// message contains desc, which describes the condition, and the last error.
func For(t testing.TB, timeout time.Duration, desc string, check func() error) {
	t.Helper()
	// Not t.Context: it is already canceled when cleanup functions run.
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	if err := Poll(ctx, check); err != nil {
		t.Fatalf("%s: timed out after %s: %v", desc, timeout, err)
	}
}

// Until fails the test unless cond returns true within [Timeout].
func Until(t testing.TB, desc string, cond func() bool) {
	t.Helper()
	For(t, Timeout, desc, func() error {
		if !cond() {
			return errors.New("condition not met")
		}
		return nil
	})
}
