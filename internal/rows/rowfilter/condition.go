package rowfilter

import (
	"bytes"
	"cmp"
	"encoding/hex"
	"fmt"
	"math"
	"net/netip"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/config"
	"trivet/internal/errs"
	"trivet/rowset"
)

// Operators of a [Condition]. NULL satisfies only IsNull.
const (
	Equal        = "="
	NotEqual     = "!="
	Less         = "<"
	LessEqual    = "<="
	Greater      = ">"
	GreaterEqual = ">="
	Match        = "~" // an unanchored regular expression
	IsNull       = "is null"
	IsNotNull    = "is not null"
)

// infixOperators is ordered longest first, for prefix matching.
var infixOperators = []string{NotEqual, LessEqual, GreaterEqual, Equal, Less, Greater, Match}

// comparisons lists whether each operator accepts a smaller, equal and larger value.
var comparisons = map[string][3]bool{
	NotEqual:     {true, false, true},
	Less:         {true, false, false},
	LessEqual:    {true, true, false},
	Greater:      {false, false, true},
	GreaterEqual: {false, true, true},
}

// A Condition is a filter on one column.
type Condition = rowset.Condition

// Parse parses a column name followed by an operator and a value, such as pid=12.
func Parse(text string) (Condition, error) {
	if i := strings.IndexAny(text, "!=<>~"); i > 0 {
		for _, op := range infixOperators {
			if value, ok := strings.CutPrefix(text[i:], op); ok {
				return Condition{Column: strings.TrimSpace(text[:i]), Operator: op, Values: []string{strings.TrimSpace(value)}}, nil
			}
		}
	}
	return Condition{}, badCondition("invalid filter %q", text).
		WithHint("use a column, an operator (%s) and a value, for example pid=12", strings.Join(infixOperators, " "))
}

func badCondition(format string, args ...any) *errs.Error {
	return errs.Errorf(codes.InvalidArgument, format, args...)
}

// Compile returns the condition as a predicate on values of type t.
func Compile(c Condition, t rowset.Type) (func(rowset.Value) bool, error) {
	test, err := compile(c, t)
	if err != nil {
		return nil, badCondition("invalid filter on column %s: %w", c.Column, err)
	}
	return test, nil
}

func compile(c Condition, t rowset.Type) (func(rowset.Value) bool, error) {
	accepts, isComparison := comparisons[c.Operator]
	switch {
	case c.Operator == IsNull || c.Operator == IsNotNull:
		valid := c.Operator == IsNotNull
		return func(v rowset.Value) bool { return v.Valid == valid }, nil
	case c.Operator == Equal:
		return compileSet(t, c.Values)
	case c.Operator != Match && !isComparison:
		return nil, fmt.Errorf("unknown operator %q", c.Operator)
	case len(c.Values) != 1:
		return nil, fmt.Errorf("operator %s takes one value", c.Operator)
	case c.Operator == Match:
		return compileMatch(t, c.Values[0])
	}
	operand, err := parseValue(t, c.Values[0])
	compare := comparator(t)
	return func(v rowset.Value) bool { return v.Valid && accepts[compare(v, operand)+1] }, err
}

func compileSet(t rowset.Type, texts []string) (_ func(rowset.Value) bool, err error) {
	set := make([]rowset.Value, len(texts))
	for i, text := range texts {
		set[i], err = parseValue(t, text)
		if err != nil {
			return nil, err
		}
	}
	compare := comparator(t)
	slices.SortFunc(set, compare)
	return func(v rowset.Value) bool {
		_, found := slices.BinarySearchFunc(set, v, compare)
		return v.Valid && found
	}, nil
}

// maxPatternBytes keeps a compiled expression below some tens of megabytes.
const maxPatternBytes = 4096

// CompileRegexp is like [regexp.Compile], but refuses a very long expression.
func CompileRegexp(pattern string) (*regexp.Regexp, error) {
	if len(pattern) > maxPatternBytes {
		return nil, fmt.Errorf("regular expression is longer than %d bytes", maxPatternBytes)
	}
	return regexp.Compile(pattern)
}

func compileMatch(t rowset.Type, pattern string) (func(rowset.Value) bool, error) {
	re, err := CompileRegexp(pattern)
	if t.Numeric() || t == rowset.IP {
		return func(v rowset.Value) bool { return v.Valid && re.MatchString(fmt.Sprint(v.Any(t))) }, err
	}
	return func(v rowset.Value) bool { return v.Valid && re.Match(v.Bytes) }, err
}

func parseValue(t rowset.Type, s string) (v rowset.Value, err error) {
	v.Valid = true
	switch t {
	case rowset.IP:
		var addr netip.Addr
		addr, err = netip.ParseAddr(s)
		v.Bytes = addr.AsSlice()
	case rowset.Bytes:
		v.Bytes, err = hex.DecodeString(s)
	case rowset.Text, rowset.JSON, rowset.Stack:
		v.Bytes = []byte(s)
	default:
		v.Number, err = parseNumber(t, s)
	}
	if err != nil {
		return v, fmt.Errorf("%q is not a valid %s value", s, t)
	}
	return v, nil
}

func parseNumber(t rowset.Type, s string) (uint64, error) {
	switch t {
	case rowset.Int:
		n, err := strconv.ParseInt(s, 0, 64)
		return uint64(n), err
	case rowset.Float:
		f, err := strconv.ParseFloat(s, 64)
		return math.Float64bits(f), err
	case rowset.Bool:
		if b, err := strconv.ParseBool(s); !b {
			return 0, err
		}
		return 1, nil
	case rowset.Time:
		at, err := parseTime(s)
		return uint64(at.UnixNano()), err
	case rowset.Duration:
		d, err := config.ParseDuration(s)
		return uint64(d), err
	}
	return strconv.ParseUint(s, 0, 64)
}

// parseTime parses an RFC 3339 time and clamps it to the range of Unix nanoseconds.
func parseTime(s string) (time.Time, error) {
	at, err := time.Parse(time.RFC3339Nano, s)
	return time.Unix(0, int64(at.Sub(time.Unix(0, 0)))), err
}

// comparator returns the order of the non-NULL values of type t.
func comparator(t rowset.Type) func(a, b rowset.Value) int {
	switch t {
	case rowset.Uint, rowset.Bool:
		return func(a, b rowset.Value) int { return cmp.Compare(a.Number, b.Number) }
	case rowset.Int, rowset.Time, rowset.Duration:
		return func(a, b rowset.Value) int { return cmp.Compare(int64(a.Number), int64(b.Number)) }
	case rowset.Float:
		return func(a, b rowset.Value) int {
			return cmp.Compare(math.Float64frombits(a.Number), math.Float64frombits(b.Number))
		}
	case rowset.IP:
		return func(a, b rowset.Value) int {
			return cmp.Or(cmp.Compare(len(a.Bytes), len(b.Bytes)), bytes.Compare(a.Bytes, b.Bytes))
		}
	}
	return func(a, b rowset.Value) int { return bytes.Compare(a.Bytes, b.Bytes) }
}

// Required returns the one value that conditions allow in a column, or "" if they allow more.
func Required(conditions []Condition, column string) string {
	for _, c := range conditions {
		if c.Operator == Equal && len(c.Values) == 1 && strings.EqualFold(c.Column, column) {
			return c.Values[0]
		}
	}
	return ""
}

// Period returns inclusive bounds of the time column of all rows that satisfy the
// conditions. A zero bound is open.
func Period(conditions []Condition) (since, until time.Time) {
	for _, c := range conditions {
		if !strings.EqualFold(c.Column, rowset.ColumnTime) || len(c.Values) != 1 {
			continue
		}
		accepts, isComparison := comparisons[c.Operator]
		at, err := parseTime(c.Values[0])
		if err != nil || (!isComparison && c.Operator != Equal) {
			continue
		}
		// An operator that rejects smaller values is a lower bound. Equal rejects both sides.
		if !accepts[0] && at.After(since) {
			since = at
		}
		if !accepts[2] && (until.IsZero() || at.Before(until)) {
			until = at
		}
	}
	return since, until
}
