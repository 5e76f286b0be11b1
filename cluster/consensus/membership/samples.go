//go:build linux

package membership

import (
	"maps"
	"slices"
	"time"
)

const (
	sampleTTL = 4 * helloInterval
	// maxRTTs is how many round trips are kept per server. Their minimum reflects
	// the network; any single one may include scheduling delay.
	maxRTTs = 4
	// minRTTs is how many are needed, since the first includes the handshake.
	minRTTs = 2
	// maxAgreement is the largest difference between clocks that need not be measured again soon.
	maxAgreement = 2 * time.Second
)

// A sample holds the latest measurements of one server.
type sample struct {
	clockOffset time.Duration
	rtts        []time.Duration
	updated     time.Time
}

// Observe records a round trip to a server and how far ahead its clock was.
func (d *Directory) Observe(id string, rtt, clockOffset time.Duration) {
	d.mu.Lock()
	defer d.mu.Unlock()
	maps.DeleteFunc(d.samples, func(_ string, s sample) bool { return s.expired() })
	rtts := append(slices.Clone(d.samples[id].rtts), rtt)
	d.samples[id] = sample{clockOffset: clockOffset, rtts: rtts[max(0, len(rtts)-maxRTTs):], updated: time.Now()}
}

// currentOffset returns clockOffset, corrected for any step of the local clock since the
// measurement.
func (s sample) currentOffset() time.Duration {
	now := time.Now()
	step := now.Round(0).Sub(s.updated.Round(0)) - now.Sub(s.updated)
	return s.clockOffset - step.Round(time.Second)
}

func (s sample) expired() bool { return time.Since(s.updated) > sampleTTL }

func (d *Directory) recentSample(id string) (sample, bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	s, ok := d.samples[id]
	return s, ok && !s.expired()
}

// ClockOffsets implements serverhealth.Clocks.
func (d *Directory) ClockOffsets() (offsets map[string]time.Duration, members int) {
	list := d.cachedMembers()
	offsets = make(map[string]time.Duration)
	for _, m := range list {
		if s, ok := d.recentSample(m.ID); ok {
			offsets[d.Name(m.ID)] = s.currentOffset()
		}
	}
	return offsets, len(list)
}

func (d *Directory) hasSkew() bool {
	offsets, _ := d.ClockOffsets()
	return slices.ContainsFunc(slices.Collect(maps.Values(offsets)), func(offset time.Duration) bool { return offset.Abs() > maxAgreement })
}

// RTTs returns the minimum recent round-trip time to each peer, keyed by name.
func (d *Directory) RTTs() map[string]time.Duration {
	rtts := make(map[string]time.Duration)
	for _, info := range d.PeerInfos() {
		if s, ok := d.recentSample(info.GetId()); ok && len(s.rtts) >= minRTTs {
			rtts[info.GetName()] = slices.Min(s.rtts)
		}
	}
	return rtts
}

// NeedsFullDisk reports whether every quorum of reachable voters includes one whose disk is
// full. local is the state of this server's disk.
func (d *Directory) NeedsFullDisk(local bool) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	voters, full, roomy := 0, 0, 0
	for _, m := range d.members {
		if !m.Voter {
			continue
		}
		voters++
		isFull := d.infos[m.ID].GetDiskFull()
		if m.ID == d.raft.ID() {
			isFull = local
		} else if s, ok := d.samples[m.ID]; !ok || s.expired() {
			continue
		}
		if isFull {
			full++
		} else {
			roomy++
		}
	}
	return full > 0 && roomy <= voters/2
}
