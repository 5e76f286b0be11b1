// Package selfcheck tries what the CLI needs from this machine, for "trivet doctor".
//
// Each check uses the real mechanism with real processes and sockets. Only the pod is a
// stand-in, so the checks need no cluster and no grant. They leave nothing behind, and
// ask for a password only with [Config.EditHosts]. The program must call [RunProbe].
package selfcheck

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"slices"
	"sync"
	"syscall"
	"time"

	"trivet/internal/errs"
	"trivet/local/network/hostsfile"
)

// timeout limits the checks, which run concurrently.
const timeout = 45 * time.Second

// A Level is the outcome of a check, as in the findings of "trivet doctor".
type Level string

// Levels.
const (
	OK Level = "ok"
	// Skipped is for a network mode that this machine does not have.
	Skipped  Level = "skipped"
	Warning  Level = "warning"
	Critical Level = "critical"
)

// A Result is the verdict of one check.
type Result struct {
	Check         string
	Level         Level
	Message, Hint string
}

// Config describes the user's environment.
type Config struct {
	// StateDir is the CLI's state directory, or empty if it has none.
	StateDir string
	Getenv   func(string) string
	// EditHosts allows the check of the hosts mode, for which sudo may write to Stderr. If that
	// fails, it is critical.
	EditHosts bool
	Stderr    io.Writer

	helper    *hostsfile.Helper
	helperErr error
}

// A check is one thing that can be tried.
type check struct {
	name string
	// claim says what works if run succeeds, and effect what the user loses if it fails.
	claim, effect string
	// hint applies if the error has none.
	hint string
	// minor makes a failure a warning, because intercepts and commands work without it.
	minor bool
	// run must return when ctx is done, and remove what it has made even then.
	run func(ctx context.Context, cfg Config) error
}

// An absentError says that this machine lacks a network mode, as opposed to having a broken one.
type absentError struct{ error }

func (e absentError) Unwrap() error { return e.error }

// Run returns a result for each network mode and feature.
func Run(ctx context.Context, cfg Config) []Result {
	cfg.startHelper(ctx)
	return runChecks(ctx, cfg, modes, features)
}

func runChecks(ctx context.Context, cfg Config, modes, features []check) []Result {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	results := make([]Result, len(modes)+len(features))
	var wg sync.WaitGroup
	for i, c := range slices.Concat(modes, features) {
		wg.Go(func() { results[i] = c.judge(c.run(ctx, cfg)) })
	}
	wg.Wait()
	// One working mode is enough.
	network := results[:len(modes)]
	for i := range network {
		requested := cfg.EditHosts && network[i].Check == hostsCheck
		if network[i].Level == Critical && !requested {
			network[i].Level = Warning
		}
	}
	if !slices.ContainsFunc(network, func(r Result) bool { return r.Level == OK }) {
		results = append(results, Result{"network", Critical, "no network mode works, so trivet run cannot reach a cluster", "repair one of the modes that trivet doctor --all lists"})
	}
	return results
}

func (c check) judge(err error) Result {
	if err == nil {
		return Result{Check: c.name, Level: OK, Message: c.claim}
	}
	e := errs.From(err)
	r := Result{c.name, Critical, fmt.Sprintf("%s: %s", c.effect, e.Message), cmp.Or(e.Hint, c.hint)}
	if _, absent := errors.AsType[absentError](err); absent {
		r.Level = Skipped
	} else if c.minor || isUnwritable(err) {
		r.Level = Warning
	}
	return r
}

// isUnwritable is true in a container that is only meant for an operator's commands.
func isUnwritable(err error) bool {
	return errors.Is(err, fs.ErrPermission) || errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.EROFS)
}
