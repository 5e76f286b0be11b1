//go:build linux

package forward

import (
	"context"
	"log/slog"
	"net/netip"
	"os"
	"syscall"
	"testing"

	"trivet/node/traffic/steal"
)

type exhaustedBackend struct{ steal.Backend }

func (exhaustedBackend) DialApp(context.Context, netip.AddrPort, netip.AddrPort) (steal.App, error) {
	return steal.App{}, steal.ErrNoPort
}

func TestPodWithoutPortsIsBypassed(t *testing.T) {
	p := &Pod{Backend: exhaustedBackend{}, Logger: slog.New(slog.DiscardHandler), forwarder: new(Forwarder)}
	_, err := p.dialApp(t.Context(), netip.AddrPort{}, netip.AddrPort{})
	if warning, _ := p.CheckOverload(); err == nil || warning != noSourcePort {
		t.Errorf("dialApp() = %v, with the warning %q", err, warning)
	}
}

// A crowdedBackend has no descriptor for its first dial.
type crowdedBackend struct {
	steal.Backend
	dials int
}

func (b *crowdedBackend) DialApp(context.Context, netip.AddrPort, netip.AddrPort) (steal.App, error) {
	b.dials++
	if b.dials == 1 {
		return steal.App{}, os.NewSyscallError("socket", syscall.EMFILE)
	}
	return steal.App{}, nil
}

func TestDialWaitsForADescriptor(t *testing.T) {
	p := &Pod{Backend: new(crowdedBackend), Logger: slog.New(slog.DiscardHandler)}
	if _, err := p.dialApp(t.Context(), netip.AddrPort{}, netip.AddrPort{}); err != nil {
		t.Error(err)
	}
}
