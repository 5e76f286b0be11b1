//go:build linux

package instance

import "time"

const (
	// maxShift limits sampling to one event in 1,024.
	maxShift = 10
	// recoveryDelay is how long the backlog must stay small before the sampling rate
	// doubles.
	recoveryDelay = 5 * time.Second
)

// A sampler lowers the sampling rate while the ring buffer fills faster than it
// drains.
type sampler struct {
	shift uint32
	// lastBusy is the last time that the backlog was large or the rate changed.
	lastBusy time.Time
	// lastRaised gives each increase of shift time to take effect.
	lastRaised time.Time
}

// adjust updates the sampling rate from the current backlog, if the module enables
// sampling.
func (s *sampler) adjust(i *Instance) error {
	if !i.cfg.Bundle.Manifest.Sample {
		return nil
	}
	backlog, size := i.outputs[0].Events.Backlog()
	switch {
	case backlog > size/2 && s.shift < maxShift && time.Since(s.lastRaised) >= flushInterval:
		s.lastRaised = time.Now()
		s.shift++
	case backlog > size/8:
		s.lastBusy = time.Now()
		return nil
	case s.shift > 0 && time.Since(s.lastBusy) > recoveryDelay:
		s.shift--
	default:
		return nil
	}
	s.lastBusy = time.Now()
	return i.probe.Sample(s.shift)
}
