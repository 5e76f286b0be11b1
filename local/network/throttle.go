package network

import (
	"errors"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"trivet/internal/errs"
)

const (
	// RepeatInterval is how long a problem must not occur before the user is warned again.
	RepeatInterval = 10 * time.Minute
	// warningBurst different warnings pass at once, and then one per second.
	warningBurst = 20
)

var errSuppressed = errors.New("too many network warnings; some are not shown")

// Throttle returns a function that serializes calls of warn, and keeps a command that
// retries or scans from flooding the terminal.
func Throttle(warn func(error)) func(error) {
	var mu sync.Mutex
	repeats, limiter := errs.Repeats{Quiet: RepeatInterval}, rate.NewLimiter(1, warningBurst)
	return func(err error) {
		mu.Lock()
		defer mu.Unlock()
		switch {
		case !repeats.IsNew(err):
		case limiter.Allow():
			warn(err)
		case repeats.IsNew(errSuppressed):
			warn(errSuppressed)
		}
	}
}
