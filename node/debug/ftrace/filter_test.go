//go:build linux

package ftrace

import (
	"strings"
	"testing"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

func TestInvalidFilters(t *testing.T) {
	many := make([]string, maxFilters+1)
	for i := range many {
		many[i] = "vfs_read"
	}
	for name, r := range map[string]Request{
		"a command":                             {Tracer: "function", Functions: []string{"vfs_read:traceoff"}},
		"a command in the graph":                {Tracer: "function_graph", GraphFunctions: []string{"*:snapshot"}},
		"two in one":                            {Tracer: "function", Functions: []string{"vfs_read vfs_write"}},
		"a new line":                            {Tracer: "function", Functions: []string{"vfs_read\nvfs_write:traceoff"}},
		"an index":                              {Tracer: "function", Functions: []string{"17"}},
		"nothing":                               {Tracer: "function", Functions: []string{""}},
		"empty exclusion":                       {Tracer: "function", Functions: []string{"!"}},
		"too long":                              {Tracer: "function", Functions: []string{strings.Repeat("x", maxFilterBytes+1)}},
		"too many":                              {Tracer: "function", Functions: many},
		"a broken pattern":                      {Tracer: "function", Functions: []string{"vfs_[rw"}},
		"an event as a function":                {Tracer: "function", Functions: []string{"sched:sched_switch"}},
		"a function as an event":                {Tracer: "events", Functions: []string{"vfs_read"}},
		"a path as a system":                    {Tracer: "events", Events: []string{"../events/sched:sched_switch"}},
		"a parent as a system":                  {Tracer: "events", Events: []string{"..:sched"}},
		"event with three parts":                {Tracer: "events", Events: []string{"sched:sched_switch:mod"}},
		"no events at all":                      {Tracer: "nop"},
		"graph filter with the function tracer": {Tracer: "function", GraphFunctions: []string{"vfs_read"}},
	} {
		_, err := newPlan(r)
		if e := errs.From(err); e == nil || e.Code != codes.InvalidArgument || e.Reason != "INVALID_ARGUMENT" || e.Hint == "" {
			t.Errorf("%s: unexpected result %+v", name, e)
		}
	}
}

func TestValidFilters(t *testing.T) {
	for _, r := range []Request{
		{Tracer: "function"},
		{Tracer: "function", Functions: []string{"vfs_*", "!vfs_[a-r]*", "foo.isra.0", "?"}, Events: []string{"sched:*"}},
		{Tracer: "function_graph", Functions: []string{"*"}, GraphFunctions: []string{"do_sys_openat2"}},
		{Tracer: "events", Functions: []string{"xhci-hcd:xhci_*", "syscalls:sys_enter_[^a]*"}},
	} {
		if _, err := newPlan(r); err != nil {
			t.Errorf("newPlan(%+v) = %v, want nil", r, err)
		}
	}
}

// FuzzFilter checks that an accepted filter is a single token, and neither an
// ftrace command nor a path.
func FuzzFilter(f *testing.F) {
	for _, s := range []string{"vfs_read", "!vfs_*", "sched:sched_switch", "*:traceoff:3", "a b", "[!a-z]?", "..:x", "0x10", "#", "é"} {
		f.Add(s)
	}
	f.Fuzz(func(t *testing.T, s string) {
		_, asFunction := newPlan(Request{Tracer: "function", Functions: []string{s}})
		p, asEvent := newPlan(Request{Tracer: "events", Events: []string{s}})
		if asFunction == nil && (strings.ContainsAny(s, ": /#;") || isDigit(s[0])) {
			t.Errorf("invalid function filter %q accepted", s)
		}
		if asEvent == nil && (strings.Count(s, ":") != 1 || strings.ContainsAny(s, " !/#;") || strings.HasPrefix(s, ".") || p.events[0].String() != s) {
			t.Errorf("invalid event filter %q accepted", s)
		}
		if asFunction != nil && asEvent != nil {
			return
		}
		if words := strings.Fields(s); len(words) != 1 || words[0] != s || len(s) > maxFilterBytes {
			t.Errorf("invalid filter %q accepted", s)
		}
	})
}
