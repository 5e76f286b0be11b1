package httproute

import "context"

// A ConfirmFunc reports whether a tap wants a request. It may block, because it is called off
// the request's path.
type ConfirmFunc func(context.Context) bool

// AddUndecided adds tap to d.Taps, subject to the function that prepare returns. That function
// may hold size bytes, which the tap pays for until it is called or the copy is given up. If the
// tap has no room, the copy is dropped and prepare is not called.
func (d *Decision) AddUndecided(tap *Tap, size int, prepare func() ConfirmFunc) {
	if !tap.reserve(size) {
		tap.OnDrop() // it might have matched
		return
	}
	if d.checks == nil {
		d.checks = map[*Tap]*check{}
	}
	d.Taps, d.checks[tap] = append(d.Taps, tap), &check{tap: tap, size: size, confirm: prepare()}
}

// claimCheck returns the check of tap, or nil. The caller must run or release it.
func (d Decision) claimCheck(tap *Tap) *check {
	c := d.checks[tap]
	delete(d.checks, tap)
	return c
}

// releaseChecks releases the checks that are unclaimed.
func (d Decision) releaseChecks() {
	for tap := range d.checks {
		d.claimCheck(tap).release()
	}
}

// A check has the last word on one copy for one tap. A nil check accepts it.
type check struct {
	tap     *Tap
	size    int
	confirm ConfirmFunc
}

// run reports whether the tap wants the copy, and releases c.
func (c *check) run(ctx context.Context) bool {
	defer c.release()
	return c == nil || c.confirm(ctx)
}

func (c *check) release() {
	if c != nil {
		c.tap.release(c.size)
		c.size, c.confirm = 0, nil
	}
}
