//go:build linux

package forward

import (
	"context"
	"log/slog"
	"net/netip"
	"testing"

	"trivet/node/traffic/steal"
)

type exhaustedBackend struct{ steal.Backend }

func (exhaustedBackend) DialApp(context.Context, netip.AddrPort, netip.AddrPort) (steal.App, error) {
	return steal.App{}, steal.ErrNoPort
}

func TestPodWithoutPortsIsBypassed(t *testing.T) {
	p := &Pod{Backend: exhaustedBackend{}, Logger: slog.New(slog.DiscardHandler), meter: NewMeter()}
	if _, err := p.dialApp(t.Context(), netip.AddrPort{}, netip.AddrPort{}); err == nil || !p.CheckOverload() {
		t.Errorf("dialApp() = %v, and overloaded = %t", err, p.CheckOverload())
	}
}
