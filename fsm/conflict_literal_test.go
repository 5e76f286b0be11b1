package fsm

import (
	"testing"

	"trivet/internal/http/httpfilter"
	commandv1 "trivet/proto/trivet/command/v1"
)

func TestLiteralsWithBarShareAPort(t *testing.T) {
	for version, wantShared := range map[uint32]bool{1: false, 2: true} {
		r := &Root{commandVersion: version}
		claimOf := func(value string) claim {
			return r.newClaim(nil, &commandv1.InterceptSpec{HeaderFilters: map[string]string{"x-sub": httpfilter.Exact(value)}})
		}
		own := claimOf("auth0|123")
		if cause := own.filterConflict(claimOf("auth0|999")); (cause == "") != wantShared || own.filter.IsSelective() != wantShared {
			t.Errorf("version %d: conflict %q, selective: %t", version, cause, own.filter.IsSelective())
		}
		if own.filterConflict(claimOf("auth0|123")) == "" {
			t.Errorf("version %d: equal values do not conflict", version)
		}
	}
}
