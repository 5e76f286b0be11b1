//go:build linux

package netsim

import (
	"errors"
	"fmt"
	"time"
)

// Rule describes the impairment of one direction. The zero value forwards all
// packets immediately.
type Rule struct {
	// Cut drops all packets.
	Cut bool
	// CutPort, if not zero, drops the TCP packets to that port. Connections that the
	// receiving host opens keep working.
	CutPort uint16
	// Loss is the probability with which a packet is dropped, 0 to 1.
	Loss float64
	// Damage is the probability with which a packet's last byte is changed, so that its checksum is wrong.
	Damage float64
	// Overtaken is the probability with which a packet is held for OvertakenFor, while later ones pass.
	Overtaken    float64
	OvertakenFor time.Duration
	// Delay is added to every packet, and up to Jitter more.
	Delay, Jitter time.Duration
	// Rate is the bandwidth limit in bytes per second. Zero means unlimited.
	Rate float64
}

// Validate returns an error that lists all out-of-range fields.
func (r Rule) Validate() error {
	var errs []error
	if r.Loss < 0 || r.Loss > 1 {
		errs = append(errs, fmt.Errorf("loss %v is not between 0 and 1", r.Loss))
	}
	if r.Delay < 0 || r.Jitter < 0 {
		errs = append(errs, fmt.Errorf("delay %v and jitter %v must not be negative", r.Delay, r.Jitter))
	}
	if r.Rate < 0 {
		errs = append(errs, fmt.Errorf("rate %v must not be negative", r.Rate))
	}
	return errors.Join(errs...)
}

// delays reports whether the rule can delay packets.
func (r Rule) delays() bool { return r.Delay > 0 || r.Jitter > 0 || r.Rate > 0 }

// Pair is a direction between two hosts, by name.
type Pair struct{ From, To string }

// String returns from>to.
func (p Pair) String() string { return p.From + ">" + p.To }

// Counters holds the cumulative statistics of one Pair.
type Counters struct {
	// Packets and Bytes count delivered traffic. Waited counts packets that were
	// queued first.
	Packets, Bytes, Waited uint64
	// Packets dropped by Rule.Cut, Rule.Loss, a full queue and a failed device write.
	Cut, Lost, Overflow, Refused uint64
}

// Dropped returns the total number of dropped packets.
func (c Counters) Dropped() uint64 { return c.Cut + c.Lost + c.Overflow + c.Refused }

// Sub returns the difference between c and an earlier reading.
func (c Counters) Sub(before Counters) Counters {
	return Counters{
		Packets: c.Packets - before.Packets, Bytes: c.Bytes - before.Bytes, Waited: c.Waited - before.Waited,
		Cut: c.Cut - before.Cut, Lost: c.Lost - before.Lost, Overflow: c.Overflow - before.Overflow, Refused: c.Refused - before.Refused,
	}
}
