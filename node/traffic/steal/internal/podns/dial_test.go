//go:build linux

package podns

import (
	"errors"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"trivet/node/traffic/steal"
)

func TestSearchForAPortIsLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := Pod{lowerPorts: newPortRange(32768, 14116), upperPorts: newPortRange(46884, 14116)}
		var attempts, wasted time.Duration
		for range 100 {
			app, err := p.tryPorts(func(uint16, bool) (steal.App, error) {
				attempts++
				return steal.App{}, syscall.EADDRINUSE
			})
			if !errors.Is(err, steal.ErrNoPort) {
				t.Fatalf("tryPorts() = %v, want %v", err, steal.ErrNoPort)
			}
			wasted += app.Wasted
		}
		if attempts > 100 || wasted != attempts*attemptWork {
			t.Errorf("100 connections made %d attempts, and were charged %v", attempts, wasted)
		}
		time.Sleep(exhaustedTime)
		if _, err := p.tryPorts(func(uint16, bool) (steal.App, error) { return steal.App{}, nil }); err != nil {
			t.Errorf("with free ports again: %v", err)
		}
	})
}
