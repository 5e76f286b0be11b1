//go:build linux

package netsim

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"os"
	"sync"
	"sync/atomic"

	"trivet/internal/sys/netns"
)

// Defaults of Options.
const (
	// DefaultMTU is the Ethernet MTU.
	DefaultMTU = 1500
	// DefaultQueue holds one second of traffic at 64 Mbit/s.
	DefaultQueue = 8 << 20
)

// DefaultSubnet is the default for Options.Subnet. Networks are isolated, so they
// can all use the same subnet.
var DefaultSubnet = netip.MustParsePrefix("10.78.0.0/24")

// Options configures a Network. The zero value selects the defaults.
type Options struct {
	// Subnet provides the host addresses, starting at .1.
	Subnet netip.Prefix
	// MTU is the device MTU in bytes.
	MTU int
	// Queue is the queue limit per direction, in bytes.
	Queue int
	// Seed makes loss and jitter reproducible for a given packet sequence.
	Seed uint64
}

// Host is one namespace of a Network.
type Host struct {
	Name string
	// Addr is the host's IPv4 address.
	Addr netip.Addr
	// NS is owned and closed by the Network.
	NS *netns.Handle

	tun   *os.File
	paths map[netip.Addr]*path // by destination; guarded by Network.mu
}

// Network forwards packets between its hosts.
type Network struct {
	opts  Options
	stop  chan struct{}
	wg    sync.WaitGroup
	stray atomic.Uint64
	// observer is set by Observe.
	observer atomic.Pointer[func(Pair, int)]

	mu     sync.RWMutex
	hosts  []*Host        // guarded by mu
	paths  map[Pair]*path // guarded by mu
	next   netip.Addr     // guarded by mu
	closed bool           // guarded by mu
}

// New returns an empty network. The caller must close it.
func New(o Options) *Network {
	if !o.Subnet.IsValid() {
		o.Subnet = DefaultSubnet
	}
	if o.MTU == 0 {
		o.MTU = DefaultMTU
	}
	if o.Queue == 0 {
		o.Queue = DefaultQueue
	}
	return &Network{opts: o, stop: make(chan struct{}), paths: make(map[Pair]*path), next: o.Subnet.Masked().Addr().Next()}
}

// Add creates a host with the next free address and connects it to all existing
// hosts. The name must be unique.
func (n *Network) Add(name string) (*Host, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.closed {
		return nil, fmt.Errorf("add host %s: %w", name, os.ErrClosed)
	}
	for _, h := range n.hosts {
		if h.Name == name {
			return nil, fmt.Errorf("add host %s: name already in use", name)
		}
	}
	if !n.opts.Subnet.Contains(n.next) {
		return nil, fmt.Errorf("add host %s: subnet %v is full", name, n.opts.Subnet)
	}
	ns, err := netns.New()
	if err != nil {
		return nil, fmt.Errorf("add host %s: %w", name, err)
	}
	h := &Host{Name: name, Addr: n.next, NS: ns, paths: make(map[netip.Addr]*path)}
	h.tun, err = openTUN(ns, netip.PrefixFrom(h.Addr, n.opts.Subnet.Bits()), n.opts.MTU)
	if err != nil {
		return nil, errors.Join(fmt.Errorf("add host %s: %w", name, err), ns.Close())
	}
	n.next = n.next.Next()
	for _, other := range n.hosts {
		n.addPath(h, other)
		n.addPath(other, h)
	}
	n.hosts = append(n.hosts, h)
	n.wg.Go(func() { n.readLoop(h) })
	return h, nil
}

// addPath creates the path from one host to another. n.mu must be held.
func (n *Network) addPath(from, to *Host) {
	p := &path{
		out: to.tun, maxBytes: n.opts.Queue, wake: make(chan struct{}, 1), stop: n.stop,
		rnd: rand.New(rand.NewPCG(n.opts.Seed, uint64(len(n.paths)))),
		delivered: func(size int) {
			if f := n.observer.Load(); f != nil {
				(*f)(Pair{from.Name, to.Name}, size)
			}
		},
	}
	p.rule.Store(new(Rule))
	n.paths[Pair{from.Name, to.Name}] = p
	from.paths[to.Addr] = p
	n.wg.Go(p.deliverLoop)
}

// Set replaces the rule of one direction.
func (n *Network) Set(from, to string, r Rule) error {
	if err := r.Validate(); err != nil {
		return fmt.Errorf("rule for %s>%s: %w", from, to, err)
	}
	n.mu.RLock()
	defer n.mu.RUnlock()
	p := n.paths[Pair{from, to}]
	if p == nil {
		return fmt.Errorf("rule for %s>%s: unknown host pair", from, to)
	}
	p.rule.Store(&r)
	return nil
}

// SetBoth replaces the rules of both directions.
func (n *Network) SetBoth(a, b string, r Rule) error {
	return errors.Join(n.Set(a, b, r), n.Set(b, a, r))
}

// Heal removes all rules.
func (n *Network) Heal() {
	n.mu.RLock()
	defer n.mu.RUnlock()
	for _, p := range n.paths {
		p.rule.Store(new(Rule))
	}
}

// Rules returns the nonzero rules.
func (n *Network) Rules() map[Pair]Rule {
	n.mu.RLock()
	defer n.mu.RUnlock()
	out := make(map[Pair]Rule)
	for pair, p := range n.paths {
		if r := *p.rule.Load(); r != (Rule{}) {
			out[pair] = r
		}
	}
	return out
}

// Counters returns the counters of every pair.
func (n *Network) Counters() map[Pair]Counters {
	n.mu.RLock()
	defer n.mu.RUnlock()
	out := make(map[Pair]Counters, len(n.paths))
	for pair, p := range n.paths {
		out[pair] = p.counters()
	}
	return out
}

// Observe calls f with the size in bytes of each delivered packet, in place of any earlier observer.
// The calls are concurrent and hold up the traffic. Some may still be made after stop has returned.
func (n *Network) Observe(f func(link Pair, size int)) (stop func()) {
	n.observer.Store(&f)
	return func() { n.observer.CompareAndSwap(&f, nil) }
}

// Stray returns the number of unroutable packets: broadcasts, non-IPv4 packets and
// packets for unknown addresses.
func (n *Network) Stray() uint64 { return n.stray.Load() }

// Close stops forwarding and releases the namespaces. Processes in them keep
// running without a network.
func (n *Network) Close() error {
	n.mu.Lock()
	if n.closed {
		n.mu.Unlock()
		return nil
	}
	n.closed = true
	hosts := n.hosts
	n.mu.Unlock()
	close(n.stop)
	var errs []error
	for _, h := range hosts {
		errs = append(errs, h.tun.Close())
	}
	n.wg.Wait()
	for _, h := range hosts {
		errs = append(errs, h.NS.Close())
	}
	return errors.Join(errs...)
}

// readLoop forwards packets from the device of h until it is closed.
func (n *Network) readLoop(h *Host) {
	buf := make([]byte, n.opts.MTU+slack)
	for {
		size, err := h.tun.Read(buf)
		if err != nil {
			if errors.Is(err, os.ErrClosed) || n.stopped() {
				return
			}
			// The error is transient: the device is down or the packet exceeded the MTU.
			n.stray.Add(1)
			continue
		}
		packet := buf[:size]
		to, ok := destination(packet)
		if !ok {
			n.stray.Add(1)
			continue
		}
		n.mu.RLock()
		p := h.paths[to]
		n.mu.RUnlock()
		if p == nil {
			n.stray.Add(1)
			continue
		}
		p.forward(packet)
	}
}

func (n *Network) stopped() bool {
	select {
	case <-n.stop:
		return true
	default:
		return false
	}
}

// destination returns the destination address of an IPv4 packet.
func destination(packet []byte) (netip.Addr, bool) {
	const header, offset = 20, 16
	if len(packet) < header || packet[0]>>4 != 4 {
		return netip.Addr{}, false
	}
	return netip.AddrFrom4([4]byte(packet[offset : offset+4])), true
}

// CountOvertaken returns the number of packets that [Rule.Overtaken] is holding.
func (n *Network) CountOvertaken() (count int64) {
	n.mu.RLock()
	defer n.mu.RUnlock()
	for _, p := range n.paths {
		count += p.overtaken.Load()
	}
	return count
}
