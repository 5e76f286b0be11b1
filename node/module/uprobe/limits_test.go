//go:build linux

package uprobe

import (
	"errors"
	"testing"
)

func TestHeaderIsNotProbed(t *testing.T) {
	p := new(Probe)
	f := &file{sites: map[*Probe]sites{p: {offsets: []uint64{64, 0}}}}
	if err := f.attachProbe(p); !errors.Is(err, errInHeader) {
		t.Errorf("attachProbe() = %v, want %v", err, errInHeader)
	}
}
