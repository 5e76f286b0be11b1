package run

import (
	"io"
	"strings"
	"testing"

	"trivet/client"
)

func TestMoveIsOnlyNoted(t *testing.T) {
	var got []string
	report := reportMoves(func(error) { got = append(got, "warning") }, func(error) { got = append(got, "note") })
	for _, s := range []client.PortStatus{{Pod: "a"}, {Pod: "b"}, {Err: io.EOF}, {Pod: "c"}, {Pod: "d"}} {
		report(s)
	}
	if got, want := strings.Join(got, " "), "note warning warning note"; got != want {
		t.Errorf("reports = %s, want %s", got, want)
	}
}
