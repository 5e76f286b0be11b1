package requestpages

import (
	"net/http"
	"strconv"
	"strings"
	"time"

	"trivet/internal/lazyregexp"
	"trivet/local/requests/inspector"
	"trivet/local/requests/verdict"
)

// maxTokens is the number of JSON tokens that are colored. Each is an element to merge.
const maxTokens = 2000

var jsonToken = lazyregexp.New(`"(?:[^"\\]|\\.)*":?|[-+.\w]+`)

// A token is a piece of JSON with its CSS class, and the punctuation before it.
type token struct{ Before, Class, Text string }

// highlightJSON splits indented JSON into tokens.
func highlightJSON(text string) (tokens []token) {
	done := 0
	for _, match := range jsonToken.FindAllStringIndex(text, maxTokens) {
		t := token{text[done:match[0]], "json-literal", text[match[0]:match[1]]}
		if strings.HasSuffix(t.Text, ":") {
			t.Class = "json-name"
		} else if t.Text[0] == '"' {
			t.Class = "json-string"
		}
		tokens, done = append(tokens, t), match[1]
	}
	return append(tokens, token{Before: text[done:]})
}

// A status is the outcome of an exchange in a short and a long form.
// Without a Tone, it is not known to be good or bad.
type status struct{ Tone, Short, Long string }

// describeStatus returns the outcome of s. If s is a replay, h tells what its original has got.
func describeStatus(h *inspector.History, s inspector.Detail) status {
	code := strconv.Itoa(s.Status)
	v := status{"", verdict.FormatStatus(s), code + " " + http.StatusText(s.Status)}
	if s.GRPCStatus != "" {
		v.Long = "gRPC " + s.GRPCStatus
	} else if v.Short != code && s.Status != 0 {
		v.Long = v.Short
	}
	switch {
	case s.Pending && s.Status == 0:
		return status{"", "pending", "Waiting"}
	case s.Pending:
		return status{"", code + " …", v.Long + ", in progress"}
	case s.Ending != "" && s.Status == 0:
		return status{"bad", string(s.Ending), "No response, " + string(s.Ending)}
	case s.Ending != "":
		return status{"bad", string(s.Ending), v.Long + ", " + string(s.Ending)}
	case s.Status == 0:
		return status{"bad", "aborted", "No response"}
	case s.Aborted:
		return status{"bad", "aborted", v.Long + ", aborted"}
	case s.Status/100 == 4:
		v.Tone = "warn"
	case verdict.HasFailed(s):
		v.Tone = "bad"
	case hasLostLogin(h, s):
		return status{"warn", code + " login", v.Long + ", but it asks for a login, so the request was not checked"}
	case s.Status/100 != 2:
		v.Tone = "info"
	case verdict.ExplainUnknownStatus(s) != "":
		return status{"", code + " ?", v.Long + ", but " + verdict.ExplainUnknownStatus(s)}
	default:
		v.Tone = "ok"
	}
	return v
}

// hasLostLogin reports whether d is a replay that asks for a login, which its original is not known to have done.
func hasLostLogin(h *inspector.History, d inspector.Detail) bool {
	if d.ReplayOf == "" || !verdict.HasLostLogin(inspector.Detail{}, d) {
		return false
	}
	original, _ := h.Get(d.ReplayOf, false) // it may be in a file, or evicted
	return verdict.HasLostLogin(original, d)
}

// A phase is a segment of the timing bar. X and Width are percentages.
type phase struct {
	Name, Tone string
	Duration   time.Duration
	X, Width   float64
}

func layOutPhases(p inspector.Phases) []phase {
	phases := []phase{
		{Name: "Send", Tone: "warn", Duration: p.Send},
		{Name: "Wait", Tone: "info", Duration: p.Wait},
		{Name: "Receive", Tone: "ok", Duration: p.Receive},
	}
	x, total := 0.0, float64(max(1, p.Send+p.Wait+p.Receive))
	for i := range phases {
		phases[i].X, phases[i].Width = x, 100*float64(phases[i].Duration)/total
		x += phases[i].Width
	}
	return phases
}

// suggestPort returns the local port to which the request was replayed, if any.
func suggestPort(d inspector.Detail) string {
	if port, ok := strings.CutPrefix(d.SentTo(), "localhost:"); ok {
		return port
	}
	return ""
}
