package intercept

import (
	"strings"
	"testing"
)

func TestNoCommandIsSuggestedWithoutCurl(t *testing.T) {
	t.Setenv("PATH", t.TempDir())
	const request = "-H 'x-dev: me' http://web/"
	if got := adaptToMachine("try: trivet exec -- curl " + request); strings.Contains(got, "trivet exec") || !strings.HasSuffix(got, request) {
		t.Errorf("line = %q, want only the request", got)
	}
}
