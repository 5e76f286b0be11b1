//go:build linux

package catalog

import (
	"net/netip"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	_ "trivet/test/kit/strict"
)

func TestOwnershipsOfReusedAddress(t *testing.T) {
	addr, released := netip.MustParseAddr("10.0.0.1"), time.Unix(1e9, 0)
	former, present := Peer{Namespace: "shop", Workload: "old"}, Peer{Namespace: "shop", Workload: "new"}
	for _, tt := range []struct {
		name string
		gap  time.Duration // between the release and the next take
		want []Ownership
	}{
		{"at once", time.Second, []Ownership{{Peer: present, Start: released}, {Peer: former, End: released.Add(-releaseLag)}}},
		{"later", time.Minute, []Ownership{{Peer: present, Start: released.Add(time.Minute - reportLag)}, {Peer: former, End: released}}},
		{"after the former owner is forgotten", time.Hour, []Ownership{{Peer: present, Start: released.Add(time.Hour - reportLag)}}},
	} {
		var h History
		h.RecordRelease(released, addr, former)
		h.RecordTake(released.Add(tt.gap), addr)
		if diff := cmp.Diff(tt.want, h.Ownerships(addr, present)); diff != "" {
			t.Errorf("%s (-want +got):\n%s", tt.name, diff)
		}
	}
}
