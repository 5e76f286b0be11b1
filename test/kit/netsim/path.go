//go:build linux

package netsim

import (
	"bytes"
	"encoding/binary"
	"math/rand/v2"
	"os"
	"sync"
	"sync/atomic"
	"time"
)

// path is one direction between two hosts. Only the source's readLoop calls
// forward; deliverLoop runs concurrently.
type path struct {
	out      *os.File
	maxBytes int
	rule     atomic.Pointer[Rule]
	wake     chan struct{}
	stop     chan struct{}
	rnd      *rand.Rand // used only by forward
	// delivered is called after each packet that has reached its host.
	delivered func(size int)

	mu      sync.Mutex
	waiting []queuedPacket // guarded by mu; ordered by due time
	bytes   int            // guarded by mu; includes the packet being delivered
	last    time.Time      // guarded by mu; due time of the last queued packet
	free    time.Time      // guarded by mu; when the rate limit admits the next packet

	packets, octets, waited      atomic.Uint64
	cut, lost, overflow, refused atomic.Uint64
	// overtaken counts the packets that sendLater holds.
	overtaken atomic.Int64
}

type queuedPacket struct {
	data []byte
	due  time.Time
}

func (p *path) counters() Counters {
	return Counters{
		Packets: p.packets.Load(), Bytes: p.octets.Load(), Waited: p.waited.Load(),
		Cut: p.cut.Load(), Lost: p.lost.Load(), Overflow: p.overflow.Load(), Refused: p.refused.Load(),
	}
}

// forward drops, queues or sends packet according to the rule. It does not retain
// packet.
func (p *path) forward(packet []byte) {
	r := p.rule.Load()
	switch {
	case r.Cut, r.CutPort != 0 && r.CutPort == destinationPort(packet):
		p.cut.Add(1)
		return
	case r.Loss > 0 && p.rnd.Float64() < r.Loss:
		p.lost.Add(1)
		return
	case r.Damage > 0 && p.rnd.Float64() < r.Damage:
		packet[len(packet)-1] ^= 1
	case r.Overtaken > 0 && p.rnd.Float64() < r.Overtaken:
		p.sendLater(bytes.Clone(packet), r.OvertakenFor)
		return
	}
	if !p.enqueue(packet, r) {
		p.send(packet)
	}
}

func (p *path) sendLater(packet []byte, delay time.Duration) {
	p.overtaken.Add(1)
	time.AfterFunc(delay, func() {
		p.send(packet)
		p.overtaken.Add(-1)
	})
}

// destinationPort returns 0 unless the IPv4 packet has a TCP header.
func destinationPort(packet []byte) uint16 {
	const protocolOffset, protocolTCP = 9, 6
	tcp := packet[min(4*int(packet[0]&0xf), len(packet)):]
	if packet[protocolOffset] != protocolTCP || len(tcp) < 4 {
		return 0
	}
	return binary.BigEndian.Uint16(tcp[2:])
}

// enqueue queues packet, or drops it if the queue is full. It returns false if the
// caller should send the packet immediately.
func (p *path) enqueue(packet []byte, r *Rule) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	// To preserve order, bypass the queue only when it is empty.
	if !r.delays() && p.bytes == 0 {
		return false
	}
	if p.bytes+len(packet) > p.maxBytes {
		p.overflow.Add(1)
		return true
	}
	due := time.Now()
	if r.Rate > 0 {
		if p.free.Before(due) {
			p.free = due
		}
		p.free = p.free.Add(time.Duration(float64(len(packet)) / r.Rate * float64(time.Second)))
		due = p.free
	}
	due = due.Add(r.Delay)
	if r.Jitter > 0 {
		due = due.Add(time.Duration(p.rnd.Int64N(int64(r.Jitter))))
	}
	if due.Before(p.last) {
		due = p.last
	}
	p.last = due
	p.waiting = append(p.waiting, queuedPacket{data: append([]byte(nil), packet...), due: due})
	p.bytes += len(packet)
	select {
	case p.wake <- struct{}{}:
	default:
	}
	return true
}

// deliverLoop sends queued packets when they are due, until the network is closed.
func (p *path) deliverLoop() {
	timer := time.NewTimer(time.Hour)
	defer timer.Stop()
	for {
		next, ok := p.head()
		if !ok {
			select {
			case <-p.wake:
			case <-p.stop:
				return
			}
			continue
		}
		if wait := time.Until(next.due); wait > 0 {
			timer.Reset(wait)
			select {
			case <-timer.C:
			case <-p.stop:
				return
			}
		}
		if p.rule.Load().Cut {
			p.cut.Add(1)
		} else {
			p.waited.Add(1)
			p.send(next.data)
		}
		p.shift(len(next.data))
	}
}

func (p *path) head() (queuedPacket, bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.waiting) == 0 {
		return queuedPacket{}, false
	}
	return p.waiting[0], true
}

func (p *path) shift(size int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.waiting[0] = queuedPacket{}
	p.waiting = p.waiting[1:]
	p.bytes -= size
	if len(p.waiting) == 0 {
		p.waiting = nil // release the backing array after a burst
		p.last = time.Time{}
	}
}

func (p *path) send(packet []byte) {
	if _, err := p.out.Write(packet); err != nil {
		p.refused.Add(1)
		return
	}
	p.packets.Add(1)
	p.octets.Add(uint64(len(packet)))
	p.delivered(len(packet))
}
