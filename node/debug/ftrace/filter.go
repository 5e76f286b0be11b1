//go:build linux

package ftrace

import (
	"path"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

const (
	// maxFilters limits the length of a filter list. The kernel matches each entry
	// against every function.
	maxFilters = 256
	// maxFilterBytes is the longest name that all supported kernels accept.
	maxFilterBytes = 127
)

const (
	tracerNop      = "nop"
	tracerEvents   = "events" // alias for nop with events enabled
	tracerFunction = "function"
	tracerGraph    = "function_graph"
)

// plan is a validated Request.
type plan struct {
	tracer    string // the kernel's name for the tracer
	functions []string
	graph     []string
	events    []event
	threads   func() (Threads, error)
}

// event identifies a kernel event. The name may be a pattern.
type event struct{ system, name string }

func (e event) String() string { return e.system + ":" + e.name }

// newPlan validates r.
func newPlan(r Request) (plan, error) {
	p := plan{tracer: r.Tracer, functions: r.Functions, graph: r.GraphFunctions, threads: r.Threads}
	events := r.Events
	if r.Tracer == tracerNop || r.Tracer == tracerEvents {
		// Metropolis clients have no event list, so they pass events as function
		// filters.
		p.tracer, p.functions = tracerNop, nil
		events = slices.Concat(r.Functions, r.Events)
		if len(events) == 0 {
			return plan{}, badFilter("tracer %s requires at least one event", r.Tracer).
				WithHint("specify an event, such as sched:sched_switch")
		}
	}
	if len(r.GraphFunctions) > 0 && r.Tracer != tracerGraph {
		return plan{}, badFilter("tracer %.40q does not support graph functions", r.Tracer).WithHint("use the tracer " + tracerGraph)
	}
	for _, list := range [][]string{p.functions, p.graph, events} {
		if len(list) > maxFilters {
			return plan{}, badFilter("too many filters: %d, limit is %d", len(list), maxFilters).WithHint("use patterns: vfs_*")
		}
	}
	for _, f := range slices.Concat(p.functions, p.graph) {
		if err := checkFunction(f); err != nil {
			return plan{}, err
		}
	}
	for _, s := range events {
		e, err := parseEvent(s)
		if err != nil {
			return plan{}, err
		}
		p.events = append(p.events, e)
	}
	return p, nil
}

// checkFunction accepts a function name or glob pattern, optionally negated with
// "!". It rejects other syntax, which the kernel would interpret: a colon starts a
// command, and a number is an index.
func checkFunction(s string) error {
	name := strings.TrimPrefix(s, "!")
	switch {
	case name == "":
		return badFilter("function filter %q is empty", s).WithHint("omit the filter to trace all functions")
	case len(s) > maxFilterBytes:
		return tooLongError(s)
	case strings.Contains(s, ":"):
		return badFilter("function filter %q must not contain an ftrace command or event", s).
			WithHint("use the events tracer to trace events")
	case isDigit(name[0]) || !isWord(name, "*?[]-!"):
		return badFilter("function filter %q is not a name or a pattern", s).
			WithHint("specify one function per filter, such as vfs_read or vfs_*")
	}
	return checkPattern(s, strings.ReplaceAll(name, "[!", "[^"))
}

// parseEvent parses system:event, where event may be a pattern.
func parseEvent(s string) (event, error) {
	system, name, ok := strings.Cut(s, ":")
	switch {
	case len(s) > maxFilterBytes:
		return event{}, tooLongError(s)
	case !ok:
		return event{}, badFilter("invalid event %q", s).
			WithHint("use system:event, such as sched:sched_switch; to trace functions, use the function or function_graph tracer")
	case system == "" || system[0] == '.' || !isWord(system, "-"):
		return event{}, badFilter("event %q: invalid subsystem %q", s, system).WithHint("for example, sched:sched_switch")
	case name == "" || name[0] == '.' || !isWord(name, "-*?[]^"):
		return event{}, badFilter("event %q: %q is not a name or a pattern", s, name).WithHint("for example, sched:sched_switch or sched:*")
	}
	return event{system: system, name: name}, checkPattern(s, name)
}

func checkPattern(s, pattern string) error {
	if _, err := path.Match(pattern, ""); err != nil {
		return badFilter("filter %q: malformed bracket expression", s).WithHint("for example, vfs_[rw]*")
	}
	return nil
}

// wordBytes are the characters allowed in function and event names. Compilers add
// dots, as in foo.isra.0.
const wordBytes = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_.$"

// isWord reports whether s consists only of wordBytes and bytes in extra.
func isWord(s, extra string) bool { return strings.Trim(s, wordBytes+extra) == "" }

func isDigit(b byte) bool { return '0' <= b && b <= '9' }

func tooLongError(s string) error {
	return badFilter("filter %q… is %d bytes long, limit is %d", s[:20], len(s), maxFilterBytes).WithHint("use a pattern: vfs_*")
}

func badFilter(format string, args ...any) *errs.Error {
	return errs.Errorf(codes.InvalidArgument, format, args...)
}
