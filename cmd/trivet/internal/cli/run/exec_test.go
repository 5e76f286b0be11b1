package run

import (
	"io"
	"strings"
	"testing"

	"trivet/client"
	_ "trivet/test/kit/strict"
)

func TestMoveIsOnlyNoted(t *testing.T) {
	var got []string
	report := reportMoves(func(error) { got = append(got, "warning") }, func(error) { got = append(got, "recovery") },
		func(error) { got = append(got, "note") })
	for _, s := range []client.PortStatus{{Pod: "a"}, {Pod: "b"}, {Err: io.EOF}, {Err: io.ErrClosedPipe}, {Pod: "c"}, {Pod: "d"}} {
		report(s)
	}
	if got, want := strings.Join(got, " "), "note warning note recovery note"; got != want {
		t.Errorf("reports = %s, want %s", got, want)
	}
}
