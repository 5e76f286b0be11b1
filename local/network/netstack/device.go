package netstack

import (
	"cmp"
	"net/netip"
	"slices"
)

// MTU is near the maximum. At 1500, a download takes about seven times the CPU.
const MTU = 65520

const (
	// tunQueue holds the packets of a burst of connections; the default is 500.
	tunQueue = 4096
	// loopbackIndex is the index of "lo" in every namespace.
	loopbackIndex = 1
	// detourTable leads to the device. Rules choose it for destinations that are local.
	detourTable = 100
)

// The priorities of routing rules.
const (
	priorityKernel = iota // where the kernel puts its rule for local addresses
	priorityBound
	priorityDetour
	priorityLocal
)

// The IPv4 addresses are from the range of RFC 7335, which never appears on a network.
var (
	// OwnIPv4 and OwnIPv6 are addresses of the namespace.
	OwnIPv4 = netip.MustParseAddr("192.0.0.5")
	OwnIPv6 = netip.MustParseAddr("fd74:7269:7665::5")
	// Gateway is the address of the Stack and its name server.
	Gateway     = netip.MustParseAddr("192.0.0.6")
	gatewayIPv6 = netip.MustParseAddr("fd74:7269:7665::6")
)

// LoopbackIPv4 is 127.0.0.1.
var LoopbackIPv4 = netip.AddrFrom4([4]byte{127, 0, 0, 1})

// ResolvConf is the namespace's resolv.conf. [Config.Resolve] applies the search lists.
var ResolvConf = "nameserver " + Gateway.String() + "\nsearch .\noptions ndots:0 timeout:10 edns0\n"

// A Device is the TUN device of a namespace.
type Device struct {
	// Index is the interface index.
	Index int
	// Exchange sends a request to the namespace's NETLINK_ROUTE socket and returns the response.
	Exchange func(request []byte) ([]byte, error)

	detours []netip.Addr // the own addresses of the families that have a detourTable
}

// Configure routes all packets to the device, and returns the addresses of the pod that
// it has assigned.
//
// They do not hide the pod. Only a socket that is bound to such an address reaches it
// directly. Other sockets are routed to [Config.Dial], which can choose between a listener in the
// namespace and the pod.
func (d *Device) Configure(addresses []netip.Addr, warnf func(string, ...any)) (assigned []netip.Addr, err error) {
	_ = d.send(setLink(d.Index, attribute(iflaTxQLen, u32(tunQueue)))) // only an optimization
	// This makes the address usable without showing it to programs that look for their own.
	hidden := route{table: tableLocal, index: loopbackIndex, local: OwnIPv4}
	err = d.send(
		setLink(loopbackIndex, nil),
		setLink(d.Index, attribute(iflaMTU, u32(MTU))),
		hidden.add(OwnIPv4),
		route{table: tableMain, index: d.Index}.add(OwnIPv4),
	)
	if err != nil {
		return nil, err
	}
	// This fails on a machine without IPv6, which matters only if the pod has such an address. That is reported below.
	_ = d.send(addAddress(d.Index, OwnIPv6), route{table: tableMain, index: d.Index}.add(OwnIPv6))
	for _, ip := range addresses {
		if !ip.IsGlobalUnicast() {
			continue // a loopback address is there already
		}
		if err := d.AddAddress(ip); err != nil {
			warnf("the command does not have the pod's address %s: %v", ip, err)
		} else {
			assigned = append(assigned, ip)
		}
	}
	if !slices.ContainsFunc(assigned, netip.Addr.Is4) {
		err = d.send(addAddress(d.Index, OwnIPv4))
	}
	return assigned, err
}

// AddAddress assigns an address of a pod, as Configure does.
func (d *Device) AddAddress(ip netip.Addr) error {
	if err := d.prepareDetour(ip); err != nil {
		return err
	}
	return d.send(
		rule{priority: priorityBound, table: tableLocal, from: ip, to: ip}.add(ip),
		rule{priority: priorityDetour, table: detourTable, to: ip}.add(ip),
		addAddress(d.Index, ip),
	)
}

// DivertLoopback routes a "tcp" or "udp" port of 127.0.0.1 to [Config.Dial]. It needs
// Linux 4.17 and the sysctl route_localnet.
func (d *Device) DivertLoopback(network string, port uint16) error {
	r := rule{priority: priorityDetour, table: detourTable, to: LoopbackIPv4, protocol: protocols[network], port: port}
	return cmp.Or(d.prepareDetour(r.to), d.send(r.add(r.to)))
}

// prepareDetour creates detourTable for the family of ip, and makes room for its rules.
func (d *Device) prepareDetour(ip netip.Addr) error {
	own := OwnIPv4
	if ip.Is6() {
		own = OwnIPv6
	}
	if slices.Contains(d.detours, own) {
		return nil
	}
	d.detours = append(d.detours, own)
	return d.send(
		route{table: detourTable, index: d.Index, source: own}.add(own),
		rule{priority: priorityLocal, table: tableLocal}.add(own),
		rule{priority: priorityKernel, table: tableLocal}.remove(own),
	)
}

// send stops at the first request that fails.
func (d *Device) send(requests ...[]byte) error {
	for _, request := range requests {
		response, err := d.Exchange(request)
		if err == nil {
			_, err = splitMessages(response)
		}
		if err != nil {
			return err
		}
	}
	return nil
}
