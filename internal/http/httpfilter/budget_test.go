package httpfilter

import (
	"slices"
	"strings"
	"testing"

	"trivet/internal/http/http1"
)

func parseCookieFilter(t *testing.T, expr string) *Filter {
	t.Helper()
	f, err := Parse(map[string]string{"cookie": expr}, nil)
	if err != nil {
		t.Fatal(err)
	}
	return f
}

func withCookie(value string) *http1.Request {
	return &http1.Request{Head: http1.Head{Fields: []http1.Field{{Name: []byte("Cookie"), Value: []byte(value)}}}}
}

func TestBudgetIsSharedByThePort(t *testing.T) {
	const hostile = 127
	req := withCookie(strings.Repeat("a", 100) + "; dev=ann")
	costly, b := parseCookieFilter(t, `(?:\w?){500}[YZ]`), NewBudget(PortSteps, hostile+1)
	undecided := 0
	for range hostile {
		if _, decided := b.Match(costly, req); !decided {
			undecided++
		}
	}
	if matched, _ := b.Match(parseCookieFilter(t, `dev=a.n`), req); !matched {
		t.Error("costly filters have starved a cheap one")
	}
	if undecided != hostile-1 || b.Steps > PortSteps {
		t.Errorf("%d filters were skipped and %d steps taken, want %d and at most %d", undecided, b.Steps, hostile-1, PortSteps)
	}
}

func TestRequiredLiteralSparesTheExpression(t *testing.T) {
	req := withCookie(strings.Repeat("a", 2000))
	for expr, want := range map[string][2]bool{
		`(?:\w?){1000}Z0`:   {false, true},
		`(?:\w?){1000}[YZ]`: {false, false},
		`(?i)AAA.`:          {true, true},
		`(?:bbb)?a|ccc`:     {true, true},
		`(bbb)*a+`:          {true, true},
	} {
		f, b := parseCookieFilter(t, expr), NewBudget(PortSteps, 1)
		if matched, decided := b.Match(f, req); [2]bool{matched, decided} != want {
			t.Errorf("%s: matched and decided = %v, %v; want %v", expr, matched, decided, want)
		}
		if f.Match(f.Extract(req)) != want[0] {
			t.Errorf("%s: the extracted parts give another result", expr)
		}
	}
}

func TestEmptyFieldsAreMeasured(t *testing.T) {
	f, req := parseCookieFilter(t, "x"), withCookie("")
	req.Fields = slices.Repeat(req.Fields, 4000)
	if size, _ := f.Measure(req); size < cap(f.Extract(req).Fields)*fieldMemory {
		t.Errorf("%d fields measure only %d bytes", len(req.Fields), size)
	}
}
