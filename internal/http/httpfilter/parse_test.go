package httpfilter

import (
	"errors"
	"regexp/syntax"
	"strings"
	"testing"
)

func isTooLarge(err error) bool {
	e, ok := errors.AsType[*syntax.Error](err)
	return ok && e.Code == syntax.ErrLarge
}

func TestOnlyLargeExpressionsAreRefused(t *testing.T) {
	for expr, want := range map[string]bool{
		``: false, `(?i)^/API/[^/]+$`: false, `^\pL+$`: false, `^.{0,1000}$`: false,
		strings.Repeat("a", 5000): true, `(?:.{999}.{999}.{999}){0,}`: true,
	} {
		if _, _, err := new(compiler).compileRegexp(expr); isTooLarge(err) != want || (err != nil) != want {
			t.Errorf("compileRegexp(%.40q) = %.60v; want too large: %t", expr, err, want)
		}
	}
}

func TestExpressionsOfAFilterAddUp(t *testing.T) {
	var c compiler
	for i, want := range []bool{false, false, true} {
		if _, _, err := c.compileRegexp(`.{999}`); isTooLarge(err) != want {
			t.Errorf("expression %d: %v; want too large: %t", i+1, err, want)
		}
	}
}
