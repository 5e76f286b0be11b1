//go:build linux

package sniff

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"time"

	"github.com/gopacket/gopacket/afpacket"

	"trivet/internal/sys/netns"
	"trivet/internal/sys/sockdiag"
)

// AdvanceInterval is the longest time between two calls of [Handler.Advance], unless the reader is behind.
const AdvanceInterval = 100 * time.Millisecond

const (
	// blockBytes is the unit in which the kernel hands packets over. The end of a larger packet is a gap.
	blockBytes = 256 << 10
	// frameBytes takes its place without a BlockTimeout.
	frameBytes = 64 << 10
	// loopbackIndex is the same in every namespace.
	loopbackIndex = 1
)

// Config configures a [Capture].
type Config struct {
	Port uint16
	// Addrs, unless it is empty, lists the server's addresses. It must be set in a namespace that
	// forwards the packets of others, such as the host's.
	Addrs []netip.Addr
	// RingBytes is the size of the ring, which is at least 1 MiB.
	RingBytes int
	// BlockTimeout is how long the kernel may keep a packet to fill a block, at least 1 ms. Each
	// timeout uses up 256 KiB of the ring until it is read. If it is zero, the kernel hands over each
	// packet at once, which uses up 64 KiB.
	BlockTimeout time.Duration
}

// A Capture holds the copies of a port's packets.
type Capture struct {
	cfg     Config
	socket  *afpacket.TPacket
	started time.Time
	// speakers is for the table.
	speakers map[connKey]Speaker
	// drops is the kernel's wrapping count at the last reading.
	drops uint32
}

// Open starts copying, which needs CAP_NET_RAW. The caller may close ns afterwards, and must
// close the Capture.
func Open(ns *netns.Handle, cfg Config) (*Capture, error) {
	filter, err := newFilter(cfg.Port, nil)
	if err != nil {
		return nil, fmt.Errorf("assemble packet filter: %w", err)
	}
	options := []any{
		afpacket.SocketDgram, afpacket.OptBlockSize(blockBytes), afpacket.OptNumBlocks(cfg.RingBytes / blockBytes),
		afpacket.OptPollTimeout(AdvanceInterval),
	}
	if cfg.BlockTimeout > 0 {
		options = append(options, afpacket.TPacketVersion3, afpacket.OptBlockTimeout(cfg.BlockTimeout))
	} else {
		options = append(options, afpacket.TPacketVersion2, afpacket.OptFrameSize(frameBytes))
	}
	c := &Capture{cfg: cfg}
	err = ns.Do(func() (err error) {
		c.socket, err = afpacket.NewTPacket(options...)
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("open packet socket: %w", err)
	}
	if err := c.socket.SetBPF(filter); err != nil {
		c.Close()
		return nil, fmt.Errorf("attach packet filter: %w", err)
	}
	c.countDrops() // of packets that the filter would have refused
	c.started = time.Now()
	return c, nil
}

// ReadSpeakers asks the sockets of the older connections for [Conn.LastSpeaker], which otherwise stays unknown.
// It must be called before Run.
func (c *Capture) ReadSpeakers(ns *netns.Handle) error {
	sockets, err := sockdiag.Activity(ns, c.cfg.Port)
	age := time.Since(c.started) + sockdiag.Resolution
	c.speakers = map[connKey]Speaker{}
	for _, s := range sockets {
		c.speakers[connKey{caller: endpointOf(s.Remote), server: endpointOf(s.Local)}] = findLastSpeaker(s, age)
	}
	return err
}

// findLastSpeaker returns who had spoken last on s at a time that is age ago.
func findLastSpeaker(s sockdiag.Socket, age time.Duration) Speaker {
	switch {
	case s.SegmentsIn == 0:
		return Server
	case min(s.SinceInput, s.SinceOutput) <= age:
		return UnknownSpeaker
	case s.SegmentsOut == 0, s.SinceInput < s.SinceOutput:
		return Caller
	case s.SinceOutput < s.SinceInput:
		return Server
	}
	return UnknownSpeaker
}

// SelectCallers leaves out the packets of callers with other ports, unless the list is too long for a filter.
func (c *Capture) SelectCallers(ports []uint16) error {
	filter, err := newFilter(c.cfg.Port, ports)
	if err != nil {
		return err
	}
	return c.socket.SetBPF(filter)
}

// Close stops copying. It must not be called during Run.
func (c *Capture) Close() { c.socket.Close() }

// Run passes the packets to h until ctx is done, and then closes all Streams. It returns nil in
// that case. It may be called once.
func (c *Capture) Run(ctx context.Context, h Handler) error {
	t := newTable(c.cfg, h, c.speakers)
	defer t.closeAll()
	var p packet
	var filtered bool
	for advanced := time.Now(); ; {
		data, info, err := c.socket.ZeroCopyReadPacketData()
		progress := Progress{Time: info.Timestamp}
		switch {
		case errors.Is(err, afpacket.ErrTimeout):
			progress = Progress{Time: time.Now().Round(0), Drained: true}
		case err != nil:
			return fmt.Errorf("read packets: %w", err)
		case !filtered && info.Timestamp.Before(c.started):
			// The ring begins with packets from before the filter was attached.
		case p.decode(data, info.Length):
			filtered = true
			p.loopback, p.time = info.InterfaceIndex == loopbackIndex, info.Timestamp
			t.add(&p)
		}
		// The clock may be set back.
		if !progress.Drained && progress.Time.Sub(advanced).Abs() < AdvanceInterval {
			continue
		}
		advanced, progress.Dropped = progress.Time, c.countDrops()
		t.advance(progress)
		if ctx.Err() != nil {
			return nil
		}
	}
}

// countDrops returns the number of packets that have found the ring full since the previous call.
func (c *Capture) countDrops() uint64 {
	v2, v3, err := c.socket.SocketStats()
	if err != nil {
		return 0 // the next reading catches up
	}
	before := c.drops
	c.drops = uint32(v2.Drops() + v3.Drops())
	return uint64(c.drops - before)
}
