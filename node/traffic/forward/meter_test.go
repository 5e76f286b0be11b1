//go:build linux

package forward

import (
	"testing"

	"google.golang.org/protobuf/proto"

	nodev1 "trivet/proto/trivet/node/v1"
)

func TestMeterCountsEachByteOnce(t *testing.T) {
	m := NewMeter()
	check := func(want *nodev1.InterceptCounts) {
		t.Helper()
		if got := m.Sample().GetIntercepts()["a"]; !proto.Equal(got, want) {
			t.Errorf("sample = %v, want %v", got, want)
		}
	}
	sent := uint64(100)
	stop := m.trackTunnel("a", func() (uint64, uint64) { return sent, 7 })
	m.countRequest("a")
	m.countRequest("b")
	check(&nodev1.InterceptCounts{Connections: 1, OpenConnections: 1, Requests: 1, BytesToClient: 100, BytesFromClient: 7})
	check(&nodev1.InterceptCounts{OpenConnections: 1})
	sent += 20
	stop()
	check(&nodev1.InterceptCounts{BytesToClient: 20})
	if m.IsIdle() {
		t.Error("the meter is idle before it has reported that the traffic has ended")
	}
	check(nil)
	if !m.IsIdle() {
		t.Error("the meter is not idle after an empty sample")
	}
	if got := m.total.Out.Load(); got != sent {
		t.Errorf("total = %d, want %d", got, sent)
	}
}
