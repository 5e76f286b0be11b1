package network

import (
	"errors"
	"regexp"
	"sync"
	"time"

	"golang.org/x/time/rate"
	"k8s.io/utils/lru"
)

const (
	// repeatInterval is how long a warning must not occur before it is shown again.
	repeatInterval = time.Minute
	// warningBurst different warnings pass at once, and then one per second.
	warningBurst = 20
	// maxWarnings exceeds the number that can pass within repeatInterval.
	maxWarnings = 128
)

var errSuppressed = errors.New("too many network warnings; some are not shown")

// sourcePort matches the part of a socket error that differs between attempts, as in
// "read udp 10.0.0.1:40312->10.0.0.2:53".
var sourcePort = regexp.MustCompile(`:\d+->`)

// Throttle returns a function that serializes calls of warn, and keeps a command that
// retries or scans from flooding the terminal.
func Throttle(warn func(error)) func(error) {
	var mu sync.Mutex
	seen, limiter := lru.New(maxWarnings), rate.NewLimiter(1, warningBurst)
	keyOf := func(err error) string { return sourcePort.ReplaceAllString(err.Error(), "->") }
	isNew := func(err error) bool {
		last, ok := seen.Get(keyOf(err))
		return !ok || time.Since(last.(time.Time)) > repeatInterval
	}
	return func(err error) {
		mu.Lock()
		defer mu.Unlock()
		if isNew(err) && !limiter.Allow() {
			err = errSuppressed
		}
		if isNew(err) {
			warn(err)
		}
		seen.Add(keyOf(err), time.Now())
	}
}
