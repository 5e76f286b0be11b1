package verdict

import (
	"context"
	"crypto/rand"
	"fmt"
	mathrand "math/rand/v2"
	"strings"
	"testing"
	"time"

	"trivet/local/requests/inspector"
)

// A pageFunc returns the body of a build's nth answer, which it gives at a time.
type pageFunc func(at time.Time, n int) string

// checkEdit catches old with a number of repeats, and compares edited with it after a delay.
func checkEdit(t *testing.T, old, edited pageFunc, repeats int, delay time.Duration, baseline *Build) *Result {
	t.Helper()
	caught := time.Date(2026, time.December, 31, 11, 58, 7, 123456789, time.UTC)
	answer := func(p pageFunc, after time.Duration, n int) *inspector.Request {
		at := caught.Add(after + time.Duration(n)*time.Millisecond)
		r := exchange(t, "GET http://shop/items", 200, p(at, n))
		r.Start = at
		return r
	}
	r := answer(old, 0, 500)
	for i := range repeats {
		r.Repeats = append(r.Repeats, answer(old, time.Second, 501+i).Detail)
	}
	calls := 0
	build := Build{CountRoundTrips: countNothing, Send: func(context.Context, *inspector.Request) (inspector.Detail, error) {
		calls++
		return answer(edited, delay, calls).Detail, nil
	}}
	_, report, err := Plan([]*inspector.Request{r}, Rules{Diff: true, Earlier: true})
	if err != nil {
		t.Fatal(err)
	}
	result, _, err := report.Check(t.Context(), r, build, baseline)
	if err != nil {
		t.Fatal(err)
	}
	return result
}

func TestEditInPlace(t *testing.T) {
	templates := []string{
		"<script nonce=\"%s\"></script>\n<p>Visit %d, valid until %d</p>\n<p>Served %s</p> <b>4 %s</b>",
		`{"nonce":%q,"visit":%d,"until":%d,"served":%q,"currency":%q}`,
		`["%s is visit %d until %d at %s and costs 4 %s"]`,
	}
	layouts := []string{time.RFC3339Nano, time.DateTime, time.RFC1123, time.ANSIC, time.DateOnly, "Jan. 2, 2006, 3:04 pm", "1/2/2006, 3:04:05 PM", "15:04"}
	for _, template := range templates {
		for _, layout := range layouts {
			in := func(currency string, repeats int) pageFunc {
				return func(at time.Time, n int) string {
					if repeats == 0 { // one answer cannot show a counter
						n = 7
					}
					return fmt.Sprintf(template, rand.Text(), n, at.Add(time.Hour).Unix(), at.Format(layout), currency)
				}
			}
			for _, delay := range []time.Duration{5 * time.Second, 70 * time.Minute, 21 * time.Hour} {
				for _, repeats := range []int{0, 3} {
					name := fmt.Sprintf("%.12s with %q, %d repeats, after %v", template, layout, repeats, delay)
					if r := checkEdit(t, in("EUR", repeats), in("EUR", repeats), repeats, delay, nil); r.Verdict != Good || len(r.Loose)+len(r.Excused) == 0 {
						t.Errorf("%s: the unchanged build has not passed with a reservation: %+v", name, r)
					}
					got := checkEdit(t, in("EUR", repeats), in("USD", repeats), repeats, delay, nil).Differences
					if len(got) != 1 || !strings.Contains(got[0].Was, "EUR") || !strings.Contains(got[0].Now, "USD") {
						t.Errorf("%s: the differences are %+v, want the currency", name, got)
					}
				}
			}
		}
	}
}

func TestTimeExcusesNoMistake(t *testing.T) {
	fixed := func(body string) pageFunc { return func(time.Time, int) string { return body } }
	clock := func(layout string, offset time.Duration) pageFunc {
		return func(at time.Time, _ int) string { return fmt.Sprintf(`{"at":%q}`, at.Add(offset).Format(layout)) }
	}
	random := func(time.Time, int) string { return fmt.Sprintf(`{"id":%q}`, rand.Text()) }
	for name, builds := range map[string][2]pageFunc{
		"zone":                      {clock(time.RFC3339, 0), clock(time.RFC3339, time.Hour)},
		"zone behind":               {clock(time.RFC3339, 0), clock(time.RFC3339, -time.Hour)},
		"zone without seconds":      {clock("15:04", 0), clock("15:04", time.Hour)},
		"format":                    {clock(time.RFC3339, 0), clock(time.DateTime, 0)},
		"stored time":               {fixed(`{"at":"2020-01-01T10:00:00Z"}`), clock(time.RFC3339, 0)},
		"number like the day":       {fixed(`{"n":31}`), fixed(`{"n":1}`)},
		"empty ID":                  {random, fixed(`{"id":""}`)},
		"ID that has begun to vary": {fixed(`{"id":"a"}`), random},
	} {
		if r := checkEdit(t, builds[0], builds[1], 3, 21*time.Hour, nil); r.Differences == nil {
			t.Errorf("%s: no difference", name)
		}
		if r := checkEdit(t, builds[0], builds[1], 0, 21*time.Hour, nil); r.Differences == nil && r.NotChecked == "" {
			t.Errorf("%s: has passed on the one answer of a catch", name)
		}
	}
	reloaded := answering(t, "the cluster", 200, `["USD"]`)
	if r := checkEdit(t, fixed(`["EUR"]`), fixed(`["USD"]`), 3, time.Minute, reloaded); r.Differences == nil {
		t.Error("agreeing with a pod that has reloaded is a pass")
	}
}

func TestEditDuringCatchIsNoNoise(t *testing.T) {
	currency := "EUR"
	page := func(time.Time, int) string {
		defer func() { currency = "USD" }()
		return fmt.Sprintf(`{"currency":%q}`, currency)
	}
	if r := checkEdit(t, page, page, 3, time.Minute, nil); r.Verdict != Bad {
		t.Errorf("got %+v, want a difference", r)
	}
}

func TestWhatLooksRandom(t *testing.T) {
	random := mathrand.New(mathrand.NewPCG(1, 2))
	const digits, lower, upper = "0123456789", "abcdefghijklmnopqrstuvwxyz", "ABCDEFGHIJKLMNOPQRSTUVWXYZ"
	for _, alphabet := range []string{digits + "abcdef", digits + lower, upper + "234567", digits + lower + upper + "-_", digits + lower + upper + "+/"} {
		generate := func() (token string) {
			for range 20 {
				token += string(alphabet[random.IntN(len(alphabet))])
			}
			return token
		}
		missed := 0
		for range 1000 {
			if !areRandom(generate(), generate()) {
				missed++
			}
		}
		if missed > 1 {
			t.Errorf("%d of 1000 pairs of tokens from %s do not look random", missed, alphabet)
		}
	}
	for _, words := range [][2]string{
		{"conference-room-12", "conference-room-13"},
		{"paymentPending", "paymentSettled"},
		{"INSUFFICIENT_FUNDS", "CARD_EXPIRED"},
		{"2027-01-10T06:00:00Z", "2027-01-10T07:00:00Z"},
		{"12345678", "87654321"},
		{"/f/a1b2c3d4e5/small", "/f/a1b2c3d4e5/large"},
	} {
		if areRandom(words[0], words[1]) {
			t.Errorf("%q look random", words)
		}
	}
}
