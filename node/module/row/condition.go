package row

import (
	"bytes"
	"cmp"
	"encoding/hex"
	"fmt"
	"net/netip"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/modbundle"
)

// ReasonCondition means that a row filter is malformed or names an unknown column.
const ReasonCondition = "BAD_CONDITION"

// A Condition is a filter on one column, such as pid=12.
type Condition struct {
	column, operator, value string
}

// operators is ordered longest first, for prefix matching.
var operators = []string{"!=", "=", "<", ">", "~"}

// ParseCondition parses a column name followed by an operator and a value. With the
// ~ operator, the value is an unanchored regular expression.
func ParseCondition(text string) (Condition, error) {
	if index := strings.IndexAny(text, "!=<>~"); index > 0 {
		for _, op := range operators {
			if value, ok := strings.CutPrefix(text[index:], op); ok {
				return Condition{strings.TrimSpace(text[:index]), op, strings.TrimSpace(value)}, nil
			}
		}
	}
	return Condition{}, badCondition("invalid filter %q", text).WithHint("use a column, an operator (%s) and a value, for example pid=12", strings.Join(operators, " "))
}

func badCondition(format string, args ...any) *errs.Error {
	return errs.New(codes.InvalidArgument, ReasonCondition, format, args...)
}

// Columns returns the indexes of the named columns, or of all columns if names is
// empty.
func (l *Layout) Columns(names []string) ([]int, error) {
	out := make([]int, 0, len(l.columns))
	if len(names) == 0 {
		for i := range l.columns {
			out = append(out, i)
		}
		return out, nil
	}
	for _, name := range names {
		i := slices.IndexFunc(l.columns, func(c modbundle.Column) bool { return c.Name == name })
		if i < 0 {
			all := make([]string, len(l.columns))
			for i, c := range l.columns {
				all[i] = c.Name
			}
			return nil, badCondition("unknown column %q", name).WithHint("available columns: %s", strings.Join(all, ", "))
		}
		out = append(out, i)
	}
	return out, nil
}

// Filter returns a function that reports whether a row satisfies all conditions.
func (l *Layout) Filter(conditions []Condition) (func(values []any) bool, error) {
	tests := make([]func([]any) bool, len(conditions))
	for n, c := range conditions {
		index, err := l.Columns([]string{c.column})
		if err != nil {
			return nil, err
		}
		test, err := c.compile(l.columns[index[0]].Type)
		if err != nil {
			return nil, badCondition("%s%s%s: %w", c.column, c.operator, c.value, err)
		}
		tests[n] = func(values []any) bool { return test(values[index[0]]) }
	}
	return func(values []any) bool {
		return !slices.ContainsFunc(tests, func(test func([]any) bool) bool { return !test(values) })
	}, nil
}

// compile returns the condition as a predicate on values of type t.
func (c Condition) compile(t modbundle.Type) (func(any) bool, error) {
	if c.operator == "~" {
		re, err := regexp.Compile(c.value)
		return func(v any) bool { return re.MatchString(fmt.Sprint(v)) }, err
	}
	want, err := parseValue(t, c.value)
	return func(v any) bool {
		switch d := compare(v, want); c.operator {
		case "=":
			return d == 0
		case "!=":
			return d != 0
		case "<":
			return d < 0
		default:
			return d > 0
		}
	}, err
}

// parseValue parses s into the Go type that [Layout.Values] uses for t.
func parseValue(t modbundle.Type, s string) (any, error) {
	switch t {
	case "u8", "u16", "u32", "u64":
		return strconv.ParseUint(s, 0, 64)
	case "i8", "i16", "i32", "i64":
		return strconv.ParseInt(s, 0, 64)
	case "f64":
		return strconv.ParseFloat(s, 64)
	case "bool":
		return strconv.ParseBool(s)
	case "time":
		return time.Parse(time.RFC3339Nano, s)
	case "duration":
		return time.ParseDuration(s)
	case "ip":
		return netip.ParseAddr(s)
	}
	if elem, _, _ := t.Array(); elem == "bytes" {
		return hex.DecodeString(s)
	}
	return s, nil
}

// compare compares two values of the same type.
func compare(a, b any) int {
	switch a := a.(type) {
	case uint64:
		return cmp.Compare(a, b.(uint64))
	case int64:
		return cmp.Compare(a, b.(int64))
	case float64:
		return cmp.Compare(a, b.(float64))
	case time.Duration:
		return cmp.Compare(a, b.(time.Duration))
	case string:
		return cmp.Compare(a, b.(string))
	case time.Time:
		return a.Compare(b.(time.Time))
	case netip.Addr:
		return a.Compare(b.(netip.Addr))
	case []byte:
		return bytes.Compare(a, b.([]byte))
	}
	if a == b { // bool
		return 0
	}
	return 1
}
