package modulepages

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"trivet/client/rows"
	"trivet/cmd/trivet/internal/cli/ui/console"
	"trivet/cmd/trivet/internal/modview"
	"trivet/internal/output/render"
)

// An Outcome is the part of a view that says whether a read from the nodes is complete.
// Its error appears below the form, so that the user can correct the input.
type Outcome struct {
	Warnings []string
	Err      error
}

func (o *Outcome) warnf(format string, args ...any) {
	o.Warnings = append(o.Warnings, strings.TrimPrefix(fmt.Sprintf(format, args...), "Warning: "))
}

func splitList(text string) []string {
	return strings.FieldsFunc(text, func(r rune) bool { return r == ',' || r == ' ' })
}

// newReader returns a reader of the nodes in the parameter "node", or of all.
func newReader(r *console.Request, purpose string) *rows.Reader {
	return modview.NewReader(r.Pool, splitList(r.Param("node")), "trivet ui: "+purpose)
}

// parseConditions reads the fields of the "conditions" template.
func parseConditions(r *console.Request) ([]rows.Condition, error) {
	filters := slices.DeleteFunc(r.URL.Query()["filter"], func(text string) bool { return text == "" })
	return modview.ParseConditions(strings.TrimSpace(r.Param("namespace")), strings.TrimSpace(r.Param("workload")), filters)
}

// parseScope reads the fields of the "scope" template.
func parseScope(r *console.Request) (s rows.Scope, err error) {
	s.Since, err = parseBound(r.Param("since"))
	if err != nil {
		return s, err
	}
	s.Until, err = parseBound(r.Param("until"))
	if err != nil {
		return s, err
	}
	if !s.Until.IsZero() && !s.Since.Before(s.Until) {
		return s, render.Usagef("the period is empty").WithHint("set Since to an earlier time than Until")
	}
	s.Conditions, err = parseConditions(r)
	return s, err
}

func parseBound(text string) (at time.Time, err error) {
	if text == "" {
		return at, nil
	}
	if at, err = modview.ParseTime(strings.TrimSpace(text)); err != nil {
		return at, render.Usagef("invalid time %q: %w", text, err)
	}
	return at, nil
}
