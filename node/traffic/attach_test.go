//go:build linux

package traffic

import (
	"testing"

	"trivet/node/traffic/steal"
)

type overflowedProxy struct{ steal.Backend }

func (overflowedProxy) Beat() error                 { return nil }
func (overflowedProxy) Close() error                { return nil }
func (overflowedProxy) Stats() (steal.Stats, error) { return steal.Stats{Overflow: 2, Refused: 3}, nil }

func TestProxyCountersOutliveBackend(t *testing.T) {
	a := newPodAttacher(nil, false)
	b, err := a.track(overflowedProxy{})
	if err != nil {
		t.Fatal(err)
	}
	for closes := range 3 {
		if got := a.sumProxyStats(); got.Overflow != 2 || got.Refused != 3 {
			t.Errorf("after %d closes: %+v, want 2 overflows and 3 refusals", closes, got)
		}
		_ = b.Close()
	}
}
