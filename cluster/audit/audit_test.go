package audit

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestLine(t *testing.T) {
	var out strings.Builder
	New(&out, "s1").Write(Event{Identity: "ann", Action: "policy.put", Subject: "a\nb", Revision: 7})
	const want = `"level":"INFO","msg":"audit","server":"s1","identity":"ann","action":"policy.put","subject":"a\nb",` +
		`"outcome":"ok","reason":"","detail":"","revision":7}` + "\n"
	if !strings.HasSuffix(out.String(), want) {
		t.Errorf("got %s, want the suffix %s", &out, want)
	}
}

func TestSessionIDsAreMasked(t *testing.T) {
	const id = "0b5e1c7a-1111-4222-8333-444444444444"
	var out strings.Builder
	New(&out, "s1").Write(Event{Action: "intercept.create", Subject: id + ":web", Detail: "replaces " + id})
	if line := out.String(); strings.Contains(line, "4444") || !strings.Contains(line, `"subject":"0b5e1c7a:web"`) {
		t.Errorf("got %s, want only the start of the ID", line)
	}
}

func TestFloodIsBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out strings.Builder
		l := New(&out, "s1")
		wantLines := func(what string, want int) {
			t.Helper()
			if got := strings.Count(out.String(), "\n"); got != want {
				t.Errorf("%s: got %d lines, want %d", what, got, want)
			}
			out.Reset()
		}
		for range 2 {
			for i := range 50 {
				l.WriteRecurring(Event{Action: "workload.connect", Detail: fmt.Sprint(i)})
			}
			wantLines("a recurring event", 1)
			time.Sleep(repeatInterval)
		}

		for i := range denialBurst + 5 {
			l.Write(Event{Identity: fmt.Sprint(i), Outcome: Denied})
		}
		wantLines("denials under changing names", denialBurst)
		l.Write(Event{Action: "policy.put"})
		l.Write(Event{Action: "policy.put"})
		wantLines("changes during the flood", 2)

		time.Sleep(time.Second)
		l.Write(Event{Subject: strings.Repeat("x", 1<<20), Outcome: Denied})
		if !strings.Contains(out.String(), `"suppressed":5}`) || out.Len() > 2*maxText {
			t.Errorf("got %.2000s, want a short line that counts 5 dropped denials", &out)
		}
	})
}
