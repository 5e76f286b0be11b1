package requestpages

import (
	"testing"

	"trivet/client/capture"
	"trivet/local/requests/inspector"
	_ "trivet/test/kit/strict"
)

func TestOnlyEvidenceIsShownAsGood(t *testing.T) {
	const form = `<input type="password">`
	answer := func(replayOf, body string, request ...capture.Field) inspector.Detail {
		return inspector.Detail{
			Summary: inspector.Summary{Method: "GET", Status: 200, ReplayOf: replayOf}, FullTarget: "/cart",
			Request: inspector.Message{Header: request}, Response: inspector.Message{Content: body},
		}
	}
	h := inspector.Open(t.Context(), t.TempDir())
	for name, tt := range map[string]struct {
		answer inspector.Detail
		tone   string
	}{
		"replay":                   {answer("a.har#1", "a cart"), "ok"},
		"replay that gets a login": {answer("a.har#1", form), "warn"},
		"caught form":              {answer("", form), "ok"},
		"call without a status":    {answer("", "", capture.Field{Name: "content-type", Value: "application/grpc"}), ""},
	} {
		if got := describeStatus(h, tt.answer); got.Tone != tt.tone {
			t.Errorf("%s: the status is %+v, want the tone %q", name, got, tt.tone)
		}
	}
}
