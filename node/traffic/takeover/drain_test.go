//go:build linux

package takeover

import (
	"errors"
	"os"
	"testing"
)

func TestCutAnswer(t *testing.T) {
	const (
		answer = "HTTP/1.1 404 Not Found\r\nVia: HTTP/1.1 proxy\r\nContent-Length: 9\r\n\r\n"
		owed   = "HTTP/1.1 404 Not Found\r\nContent-Length: 2\r\n\r\nno"
		empty  = "HTTP/1.1 204 No Content\r\n\r\n"
	)
	for _, tc := range []struct {
		output, control, want string
		wantErr               error
	}{
		{answer, answer, "", nil},
		{"HTTP/1.1 404 Not Found\r\nDate: later\r\n\r\n", answer, "", nil},
		{"the end of a body" + owed + answer, answer, "the end of a body" + owed, nil},
		{empty + owed, owed, empty, nil}, // a server that sends a body after HEAD
		{"", answer, "", os.ErrClosed},
		{"the end of a body", answer, "", os.ErrClosed},
		{owed, answer, "", os.ErrClosed},
		{empty, answer, "", errUnclear},
		{owed + "!", owed, "", errUnclear},
	} {
		if got, err := cutAnswer([]byte(tc.output), []byte(tc.control)); string(got) != tc.want || !errors.Is(err, tc.wantErr) {
			t.Errorf("cutAnswer(%q, %q) = %q, %v; want %q, %v", tc.output, tc.control, got, err, tc.want, tc.wantErr)
		}
	}
}
