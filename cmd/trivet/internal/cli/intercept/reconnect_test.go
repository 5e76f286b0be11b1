package intercept

import (
	"strings"
	"testing"
)

func TestCommandWithReconnect(t *testing.T) {
	for args, want := range map[string]string{
		"catch web --status 5xx":        "trivet catch web --status 5xx --reconnect",
		"run web -p 80 -- app -- extra": "trivet run web -p 80 --reconnect -- app -- extra",
	} {
		if got := formatWithReconnect(strings.Fields(args)); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
