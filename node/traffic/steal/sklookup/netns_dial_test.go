//go:build linux

package sklookup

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
		p := podNetwork{lowerPorts: newPortRange(32768, 14116), upperPorts: newPortRange(46884, 14116)}
		attempts := 0
		for range 100 {
			_, err := p.tryPorts(func(uint16) (steal.App, error) {
				attempts++
				return steal.App{}, syscall.EADDRINUSE
			})
			if !errors.Is(err, steal.ErrNoPort) {
				t.Fatalf("tryPorts() = %v, want %v", err, steal.ErrNoPort)
			}
		}
		if attempts > 100 {
			t.Errorf("100 connections made %d attempts", attempts)
		}
		time.Sleep(exhaustedTime)
		if _, err := p.tryPorts(func(uint16) (steal.App, error) { return steal.App{}, nil }); err != nil {
			t.Errorf("with free ports again: %v", err)
		}
	})
}
