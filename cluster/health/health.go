//go:build linux

// Package health evaluates a server's own health and acts on it.
//
// A [Checker] combines the checks of all components into readiness. [Fitness]
// keeps an unhealthy server from leading, [Progress] finds hangs, and [WatchIsolation] detects the
// loss of contact with the majority. No check waits for a disk or another server.
package health

import (
	"errors"
	"fmt"
	"slices"
)

// Check levels, in order of increasing severity.
const (
	OK       = "ok"
	Warning  = "warning"
	Critical = "critical" // makes the server unready
)

// Supervision names the check for trivet's own bugs: panics, and actors that fail or block.
const Supervision = "supervision"

// A Check is the result of one health check.
type Check struct {
	Name    string
	Level   string
	Message string
	Hint    string // suggested remedy; empty if Level is OK
	// StaysReady exempts the check from readiness.
	StaysReady bool
	// Skipped reports that there was nothing to measure. Level is then OK.
	Skipped bool
}

// A Checker runs a fixed list of checks. It is safe for concurrent use.
type Checker struct {
	stopping <-chan struct{}
	checks   []func() Check
}

// NewChecker returns a Checker for a server that closes stopping at shutdown.
func NewChecker(stopping <-chan struct{}, checks ...func() Check) *Checker {
	return &Checker{stopping: stopping, checks: checks}
}

// Add appends a check. It must be called before the Checker is used.
func (c *Checker) Add(check func() Check) { c.checks = append(c.checks, check) }

// Checks runs all checks.
func (c *Checker) Checks() []Check {
	results := make([]Check, len(c.checks))
	for i, check := range c.checks {
		results[i] = check()
	}
	return results
}

// Ready returns an error if the server is stopping or a check is critical.
func (c *Checker) Ready() error {
	select {
	case <-c.stopping:
		return errors.New("shutting down")
	default:
	}
	for _, check := range c.Checks() {
		if check.Level == Critical && !check.StaysReady {
			return fmt.Errorf("%s: %s", check.Name, check.Message)
		}
	}
	return nil
}

// Severities maps each check name to its worst level: 0 for OK, 1 for Warning
// and 2 for Critical.
func Severities(checks []Check) map[string]int {
	worst := make(map[string]int, len(checks))
	for _, c := range checks {
		worst[c.Name] = max(worst[c.Name], slices.Index([]string{OK, Warning, Critical}, c.Level))
	}
	return worst
}
