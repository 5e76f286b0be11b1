//go:build linux

package grants

import (
	"context"
	"math"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"trivet/cluster/auth/roles"
	"trivet/internal/auth/pki"
	"trivet/internal/auth/rpcroles"
	"trivet/internal/auth/ticket"
)

func TestUncheckedStreamEndsWithItsLease(t *testing.T) {
	const lease = ticket.DefaultAccessLease
	for name, tc := range map[string]struct {
		rounds, wantEnded bool
		staleness         time.Duration
	}{
		"checked":     {rounds: true},
		"no rounds":   {wantEnded: true},
		"stale state": {rounds: true, staleness: lease, wantEnded: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t)
			if tc.rounds {
				go w.Run(t.Context())
			}
			ended := make(chan error, 1)
			go func() {
				ended <- w.Stream(nil, &heldStream{ctx: t.Context()}, new(grpc.StreamServerInfo), func(_ any, s grpc.ServerStream) error {
					w.Hold(s.Context(), func(context.Context) error { return nil })
					<-s.Context().Done()
					return nil
				})
			}()
			synctest.Wait()
			w.staleness.Store(int64(tc.staleness))
			time.Sleep(lease + time.Second)
			if ended := len(ended) > 0; ended != tc.wantEnded {
				t.Errorf("%s: ended = %t, want %t", name, ended, tc.wantEnded)
			}
			if err := w.Probe(); (err == nil) != tc.rounds {
				t.Errorf("%s: Probe() = %v", name, err)
			}
		})
	}
}

func TestLeaseCoversEveryCall(t *testing.T) {
	w := newWorld(t)
	w.staleness.Store(math.MaxInt64)
	for method := range rpcroles.Server {
		for _, role := range pki.Roles() {
			err := w.checkCall(roles.WithCaller(t.Context(), pki.ID{Cluster: "c", Role: role, Name: "x"}), method)
			want := role == pki.RoleOperator || role == pki.RoleServer || strings.HasPrefix(method, "/grpc.health.") ||
				strings.HasSuffix(method, "/OfferService")
			if answered := err == nil; answered != want {
				t.Errorf("without a lease, %s calls %s: %v", role, method, err)
			}
		}
	}
}
