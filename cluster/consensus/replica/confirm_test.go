//go:build linux

package replica

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"
)

// confirmFixture is a confirmer with fake voters. Server "a" leads term 5.
type confirmFixture struct {
	*confirmer
	terms   map[string]uint64 // responses by voter; absent voters hang
	own     uint64
	onQuery func()
}

func newConfirmFixture(voters ...string) *confirmFixture {
	c := &confirmFixture{terms: make(map[string]uint64), own: 5}
	c.confirmer = &confirmer{
		self: "a", term: func() uint64 { return c.own }, timeout: time.Second,
		voters: func() []Voter {
			var out []Voter
			for _, v := range voters {
				out = append(out, Voter{ID: v})
			}
			return out
		},
		query: func(ctx context.Context, v Voter) (uint64, error) {
			if c.onQuery != nil {
				c.onQuery()
			}
			term, ok := c.terms[v.ID]
			if !ok {
				<-ctx.Done()
				return 0, ctx.Err()
			}
			return term, nil
		},
	}
	return c
}

func TestConfirmNeedsAQuorumOfTheVoters(t *testing.T) {
	for name, tc := range map[string]struct {
		voters  []string
		terms   map[string]uint64
		own     uint64
		ok      bool
		wantErr error
	}{
		"alone":                   {voters: []string{"a"}, ok: true},
		"one of two others":       {voters: []string{"a", "b", "c"}, terms: map[string]uint64{"b": 5}, ok: true},
		"no responses":            {voters: []string{"a", "b", "c"}, wantErr: context.DeadlineExceeded},
		"one of four others":      {voters: []string{"a", "b", "c", "d", "e"}, terms: map[string]uint64{"b": 5}, wantErr: context.DeadlineExceeded},
		"a later term":            {voters: []string{"a", "b", "c"}, terms: map[string]uint64{"b": 6}, wantErr: errDeposed},
		"voters that are behind":  {voters: []string{"a", "b", "c"}, terms: map[string]uint64{"b": 4, "c": 4}},
		"nonvoter with quorum":    {voters: []string{"b", "c"}, terms: map[string]uint64{"b": 5, "c": 5}, ok: true},
		"nonvoter without quorum": {voters: []string{"b", "c"}, terms: map[string]uint64{"b": 5}, wantErr: context.DeadlineExceeded},
		"own term advanced":       {voters: []string{"a", "b", "c"}, terms: map[string]uint64{"b": 5}, own: 6, wantErr: errDeposed},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newConfirmFixture(tc.voters...)
				c.terms = tc.terms
				if tc.own != 0 {
					c.own = tc.own
				}
				err := c.confirm(t.Context(), 5)
				if (err == nil) != tc.ok || (tc.wantErr != nil && !errors.Is(err, tc.wantErr)) {
					t.Errorf("got %v", err)
				}
			})
		})
	}
}
