package requests

import "time"

// Deadline is how long a request may wait in silence before it is reported as [Unanswered].
const Deadline = 10 * time.Second

// A Tracker follows connections and reports their requests. It is not safe for concurrent use.
type Tracker struct{ emit func(*Request) }

// NewTracker returns a Tracker that calls emit for each request, from within Add and Expire.
// The Request is valid only during the call; its strings may be kept.
func NewTracker(emit func(*Request)) *Tracker { return &Tracker{emit: emit} }

// Add processes an event, which it does not keep, and returns the advice for its stream.
func (t *Tracker) Add(*Event) Advice { return CapturePrefix }

// Expire reports the requests that have waited too long. Call it about once a second, after
// adding the events up to now.
func (t *Tracker) Expire(now time.Duration) {}
