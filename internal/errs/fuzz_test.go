package errs

import (
	"testing"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
)

// FuzzFrom checks that any status converts to a well-formed Error that survives
// another round trip.
func FuzzFrom(f *testing.F) {
	add := func(s *status.Status, details ...*errdetails.RetryInfo) {
		for _, d := range details {
			next, err := s.WithDetails(d)
			if err != nil {
				f.Fatal(err)
			}
			s = next
		}
		raw, err := proto.Marshal(s.Proto())
		if err != nil {
			f.Fatal(err)
		}
		f.Add(raw)
	}
	add(New(codes.NotFound, "SESSION_NOT_FOUND", "no session").WithHint("arrive").WithRetry(time.Second).WithMeta("leader", "a").GRPCStatus())
	add(status.New(codes.Unavailable, "busy"), &errdetails.RetryInfo{RetryDelay: &durationpb.Duration{Seconds: -5, Nanos: 7}}, new(errdetails.RetryInfo))
	add(status.New(codes.Code(200), ""))
	f.Fuzz(func(t *testing.T, raw []byte) {
		p := new(spb.Status)
		if proto.Unmarshal(raw, p) != nil || p.GetCode() == 0 {
			return // not an error status
		}
		e := From(status.ErrorProto(p))
		if e.Code != codes.Code(p.GetCode()) || e.Message != p.GetMessage() {
			t.Errorf("From(%v) has code %s and message %q", p, e.Code, e.Message)
		}
		if e.Reason == "" {
			t.Errorf("From(%v) has no reason", p)
		}
		if e.RetryAfter < 0 {
			t.Errorf("From(%v).RetryAfter = -%s, want at least 0", p, -e.RetryAfter)
		}
		again := From(e.GRPCStatus().Err())
		if again.Code != e.Code || again.Reason != e.Reason || again.Hint != e.Hint || again.RetryAfter != e.RetryAfter {
			t.Errorf("round trip of %+v = %+v", e, again)
		}
	})
}
