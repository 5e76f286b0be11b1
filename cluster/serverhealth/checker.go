//go:build linux

package serverhealth

import (
	"errors"
	"fmt"
	"slices"

	"trivet/internal/health"
)

// A Checker describes a server's health for people, and answers its readiness probe. It is safe
// for concurrent use once all checks are added.
type Checker struct {
	// Stopping is closed at shutdown.
	Stopping <-chan struct{}
	Decide   func() Decision

	checks []func() health.Check
	// required has the indexes of the checks that were passed to Require.
	required []int
}

// Add appends checks that only describe. None may wait for a disk or another server.
func (c *Checker) Add(checks ...func() health.Check) { c.checks = append(c.checks, checks...) }

// Require appends the check of something that a server needs before it is ready, such as the cluster's keys.
func (c *Checker) Require(check func() health.Check) {
	c.required = append(c.required, len(c.checks))
	c.Add(check)
}

// Checks runs all checks.
func (c *Checker) Checks() []health.Check {
	results := make([]health.Check, len(c.checks))
	for i, check := range c.checks {
		results[i] = check()
	}
	return results
}

// Ready returns the reason why the server is not ready, or nil.
func (c *Checker) Ready() error {
	select {
	case <-c.Stopping:
		return errors.New("shutting down")
	default:
	}
	d := c.Decide()
	for i, check := range c.Checks() {
		// A critical check has the details of the decision.
		matters := !d.Ready || slices.Contains(c.required, i)
		if matters && check.Level == health.Critical {
			return fmt.Errorf("%s: %s", check.Name, check.Message)
		}
	}
	if !d.Ready {
		return fmt.Errorf("%s: %s", d.State, d.Reason)
	}
	return nil
}

// Severities maps each check name to its worst level: 0 for OK, 1 for Warning
// and 2 for Critical.
func Severities(checks []health.Check) map[string]int {
	worst := make(map[string]int, len(checks))
	for _, c := range checks {
		worst[c.Name] = max(worst[c.Name], slices.Index([]string{health.OK, health.Warning, health.Critical}, c.Level))
	}
	return worst
}

// Merge returns the first of problems with the messages of all, and critical if any is.
func Merge(problems []health.Check) health.Check {
	c := problems[0]
	for _, p := range problems[1:] {
		c.Message += "; " + p.Message
		if p.Level == health.Critical {
			c.Level = p.Level
		}
	}
	return c
}
