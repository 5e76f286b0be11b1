package check

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
)

// LinearizabilityResult is the result of [Linearizable].
type LinearizabilityResult struct {
	// Keys and Ops count the keys and operations examined.
	Keys, Ops int
	// Unchecked lists the keys whose search timed out.
	Unchecked  []string
	Violations []Violation
	// View is Porcupine's HTML page for the first key that is not linearizable.
	View string
}

// Linearizable checks that the operations on each key are linearizable. Stale reads
// and failed operations are ignored. A write with an unknown outcome may take
// effect at any time after its call, or never. The search for each key is abandoned
// after limit.
func Linearizable(ops []Op, limit time.Duration) LinearizabilityResult {
	byKey := make(map[string][]porcupine.Operation)
	for _, o := range ops {
		if o.Kind == Stale || o.Result == Failed || (o.Kind == Get && o.Result != OK) {
			continue
		}
		end := o.Return
		if o.Result == Unknown {
			end = Never
		}
		byKey[o.Key] = append(byKey[o.Key], porcupine.Operation{ClientId: o.Client, Input: o, Output: o, Call: o.Call, Return: end})
	}
	out := LinearizabilityResult{Keys: len(byKey)}
	r := report{checker: "linearizable"}
	for _, key := range sortedKeys(byKey) {
		history := byKey[key]
		out.Ops += len(history)
		switch result, info := porcupine.CheckOperationsVerbose(registerModel, history, limit); result {
		case porcupine.Unknown:
			out.Unchecked = append(out.Unchecked, key)
		case porcupine.Illegal:
			r.add("key %s: history of %d operations is not linearizable; %s", key, len(history), explainFailure(info, history))
			if out.View == "" {
				var page strings.Builder
				_ = porcupine.Visualize(registerModel, info, &page) // the violation is reported anyway
				out.View = page.String()
			}
		}
	}
	out.Violations = r.violations()
	return out
}

// registerModel models one key. Its state is the value, or "" if the key is absent.
var registerModel = porcupine.Model{
	Init: func() any { return "" },
	Step: func(state, input, _ any) (bool, any) {
		value, o := state.(string), input.(Op)
		switch {
		case o.Kind == Get:
			return o.Value == value, state
		case o.Kind == Put:
			return true, o.Value
		case o.Result == Conflict:
			return o.Expect != value, state
		case o.Expect == value:
			return true, o.Value
		}
		// A compare-and-set with the wrong expected value cannot have succeeded. If its
		// outcome is unknown, it had no effect.
		return o.Result == Unknown, state
	},
	DescribeOperation: func(input, _ any) string {
		o := input.(Op)
		return fmt.Sprintf("%s %s at %s: %s", o.Kind, quote(o.Value), ServerName(o.Server), o.Result)
	},
}

func describe(o Op) string {
	action := map[Kind]string{Put: "wrote", CAS: "swapped in", Get: "read", Stale: "read locally"}[o.Kind]
	s := fmt.Sprintf("client %d %s %s through %s from %s to %s",
		o.Client, action, quote(o.Value), ServerName(o.Server), clock(o.Call), clock(o.Return))
	if o.Kind == CAS {
		s += fmt.Sprintf(", for %s at revision %d", quote(o.Expect), o.IfRev)
	}
	return fmt.Sprintf("%s (%s, revision %d)", s, o.Result, o.Rev)
}

// ServerName returns the name of the server with an index.
func ServerName(index int) string { return fmt.Sprint("server-", index+1) }

func quote(v string) string {
	if v == "" {
		return "(absent)"
	}
	return strconv.Quote(v)
}

// clock formats a time as the logs do.
func clock(ns int64) string {
	if ns == Never {
		return "never"
	}
	return time.Time{}.Add(time.Duration(ns)).Format("15:04:05.000")
}

// explainFailure describes the first operations missing from the longest partial
// linearization.
func explainFailure(info porcupine.LinearizationInfo, history []porcupine.Operation) string {
	var longest []porcupine.Operation
	for _, part := range info.PartialLinearizationsOperations() {
		for _, order := range part {
			if len(order) > len(longest) {
				longest = order
			}
		}
	}
	placed := make(map[Op]bool, len(longest))
	for _, o := range longest {
		placed[o.Input.(Op)] = true
	}
	var left []Op
	for _, o := range history {
		if op := o.Input.(Op); !placed[op] {
			left = append(left, op)
		}
	}
	slices.SortFunc(left, func(a, b Op) int { return cmp.Compare(a.Call, b.Call) })
	const show = 3
	var lines []string
	if n := len(longest); n > 0 {
		lines = append(lines, "the longest linearization ends with "+describe(longest[n-1].Input.(Op)))
	}
	for _, o := range left[:min(show, len(left))] {
		lines = append(lines, "cannot order "+describe(o))
	}
	return strings.Join(lines, "; ")
}

func sortedKeys[V any](m map[string]V) []string {
	keys := make([]string, 0, len(m))
	for k := range m {
		keys = append(keys, k)
	}
	slices.Sort(keys)
	return keys
}
