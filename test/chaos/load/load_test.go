//go:build linux

package load

import (
	"errors"
	"testing"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/test/chaos/check"
	_ "trivet/test/kit/strict"
)

func TestOutcome(t *testing.T) {
	for name, tc := range map[string]struct {
		err         error
		want        check.Outcome
		isTransient bool
	}{
		"none":                      {want: check.OK},
		"conflict":                  {err: errs.New(codes.Aborted, "CONFLICT", "x"), want: check.Conflict},
		"forgotten":                 {err: errs.New(codes.Aborted, "REQUEST_FORGOTTEN", "x"), want: check.Failed},
		"no leader":                 {err: errs.New(codes.Unavailable, "NO_LEADER", "x"), want: check.Failed, isTransient: true},
		"no leader before deadline": {err: errs.New(codes.DeadlineExceeded, "NO_LEADER", "x"), want: check.Failed, isTransient: true},
		"sent":                      {err: errs.New(codes.Unavailable, "UNKNOWN_OUTCOME", "x"), want: check.Unknown, isTransient: true},
		"connection lost":           {err: errs.New(codes.Unavailable, "", "x"), want: check.Unknown, isTransient: true},
		"timeout":                   {err: errs.New(codes.DeadlineExceeded, "", "x"), want: check.Unknown},
		"busy":                      {err: errs.New(codes.ResourceExhausted, "BACKPRESSURE", "x"), want: check.Failed, isTransient: true},
		"invalid":                   {err: errs.Errorf(codes.InvalidArgument, "x"), want: check.Failed},
		"no status code":            {err: errors.New("x"), want: check.Failed},
	} {
		if got := outcome(tc.err); got != tc.want {
			t.Errorf("%s: outcome() = %s, want %s", name, got, tc.want)
		}
		if tc.err != nil && isTransient(tc.err) != tc.isTransient {
			t.Errorf("%s: isTransient() = %v, want the opposite", name, isTransient(tc.err))
		}
	}
}

func TestSlotRetiresKeys(t *testing.T) {
	s := &slot{name: "register-0-0"}
	first, _, _ := s.acquire()
	s.observe(check.Op{Key: first, Value: "a", Rev: 5, Result: check.OK})
	s.observe(check.Op{Key: first, Value: "older", Rev: 3, Result: check.OK})
	if key, value, rev := s.acquire(); key != first || value != "a" || rev != 5 {
		t.Errorf("acquire() = %s, %s, %d; want the first key at a@5", key, value, rev)
	}
	for range maxUnknownPerKey {
		s.observe(check.Op{Key: first, Result: check.Unknown})
	}
	second, value, rev := s.acquire()
	if second == first || value != "" || rev != 0 {
		t.Errorf("after %d unknown outcomes, acquire() = %s, %s, %d; want a new key", maxUnknownPerKey, second, value, rev)
	}
	s.observe(check.Op{Key: first, Value: "late", Rev: 9, Result: check.OK})
	for range maxOpsPerKey - 1 {
		if key, value, _ := s.acquire(); key != second || value != "" {
			t.Fatalf("acquire() = %s, %q; want the second key with no value", key, value)
		}
	}
	if third, _, _ := s.acquire(); third == second {
		t.Errorf("after %d operations, key is still %s", maxOpsPerKey, third)
	}
}
