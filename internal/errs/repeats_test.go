package errs

import (
	"errors"
	"testing"

	"google.golang.org/grpc/codes"
)

func TestRepeats(t *testing.T) {
	about := func(code codes.Code, subject, text string) error {
		return Errorf(code, "%s", text).WithSubject(subject)
	}
	text := errors.New
	for _, tc := range []struct {
		first, second error
		isNew         bool
	}{
		{text("it expired 2m5.063s ago"), text("it expired 980ms ago"), false},
		{text("read udp 10.0.0.1:40312->10.0.0.2:53"), text("read udp 10.0.0.1:40313->10.0.0.2:53"), false},
		{text("node a dropped 1 connection"), text("node a dropped 12 connections"), false},
		{text("it is crashing (3 restarts)"), text("it is crashing (4 restarts)"), false},
		{about(codes.Unavailable, "db", "timeout"), about(codes.Unavailable, "db", "reset"), false},
		{about(codes.Unavailable, "db", "failed"), about(codes.Unavailable, "kv", "failed"), true},
		{about(codes.Unavailable, "db", "failed"), about(codes.PermissionDenied, "db", "failed"), true},
		{text("port 80 is closed"), text("port 81 is closed"), true},
		{text("cannot reach 10.0.0.1:80 now"), text("cannot reach 10.0.0.2:80 now"), true},
		{text("pod web-1 is down"), text("pod web-2 is down"), true},
	} {
		var r Repeats
		if first, second := r.IsNew(tc.first), r.IsNew(tc.second); !first || second != tc.isNew {
			t.Errorf("IsNew(%q), IsNew(%q) = %t, %t; want true, %t", tc.first, tc.second, first, second, tc.isNew)
		}
	}
}
