package netstack

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"
	"runtime"
	"slices"
	"syscall"
)

// Constants of Linux, which package unix has only there. See netlink(7), rtnetlink(7) and
// sock_diag(7).
const (
	afInet, afInet6 = 2, 10

	headerLen                                                    = 16
	nlmsgError, nlmsgDone                                        = 2, 3
	flagRequest, flagAck, flagDump, flagCreate                   = 0x1, 0x4, 0x300, 0x400
	rtmSetLink, rtmNewAddr, rtmNewRoute, rtmNewRule, rtmDelRule  = 19, 20, 24, 32, 33
	iffUp, iflaMTU, iflaTxQLen                                   = 1, 4, 13
	ifaAddress, ifaLocal, ifaNoDAD                               = 1, 2, 2
	rtaDst, rtaOutput, rtaSource                                 = 1, 4, 7
	protocolBoot, scopeUniverse, scopeHost, rtnUnicast, rtnLocal = 3, 0, 254, 1, 2
	tableMain, tableLocal                                        = 254, 255
	fraDst, fraSrc, fraInput, fraPriority, fraProtocol, fraPorts = 1, 2, 3, 6, 22, 24
	actionLookup                                                 = 1
	sockDiagByFamily, diagRequestLen, diagMessageLen, diagV6Only = 20, 56, 72, 11
	stateClose, stateListen                                      = 7, 10
)

var (
	le        = binary.LittleEndian
	protocols = map[string]byte{"tcp": 6, "udp": 17}

	errMalformed = errors.New("malformed netlink response")
)

// An Errno is an error number of Linux.
type Errno uint32

func (e Errno) Error() string {
	if runtime.GOOS == "linux" {
		return syscall.Errno(e).Error()
	}
	return fmt.Sprint("Linux error ", uint32(e))
}

func u32(n int) []byte { return le.AppendUint32(nil, uint32(n)) }

func align(n int) int { return (n + 3) &^ 3 }

func familyOf(ip netip.Addr) byte {
	if ip.Is4() {
		return afInet
	}
	return afInet6
}

func message(kind, flags uint16, parts ...[]byte) []byte {
	m := slices.Concat(make([]byte, headerLen), slices.Concat(parts...))
	le.PutUint32(m, uint32(len(m)))
	le.PutUint16(m[4:], kind)
	le.PutUint16(m[6:], flags|flagRequest)
	return m
}

// attribute returns nothing for an empty value.
func attribute(kind uint16, value []byte) []byte {
	if len(value) == 0 {
		return nil
	}
	a := make([]byte, 4+align(len(value)))
	le.PutUint16(a, uint16(4+len(value)))
	le.PutUint16(a[2:], kind)
	copy(a[4:], value)
	return a
}

// findAttribute returns the value of an attribute, or nil.
func findAttribute(attributes []byte, kind uint16) []byte {
	for len(attributes) >= 4 {
		n := int(le.Uint16(attributes))
		if n < 4 || n > len(attributes) {
			break
		}
		if le.Uint16(attributes[2:]) == kind {
			return attributes[4:n]
		}
		attributes = attributes[min(align(n), len(attributes)):]
	}
	return nil
}

// splitMessages returns the bodies of the messages before the end of a response.
func splitMessages(response []byte) (bodies [][]byte, err error) {
	for len(response) >= headerLen {
		n, kind := int(le.Uint32(response)), le.Uint16(response[4:])
		if n < headerLen+4 || n > len(response) {
			break
		}
		body := response[headerLen:n]
		if kind == nlmsgError || kind == nlmsgDone {
			if code := int32(le.Uint32(body)); code < 0 {
				return nil, Errno(-code)
			}
			return bodies, nil
		}
		bodies, response = append(bodies, body), response[min(align(n), len(response)):]
	}
	return nil, errMalformed
}

// IsComplete reports whether a netlink response has its last message.
func IsComplete(response []byte) bool {
	_, err := splitMessages(response)
	return !errors.Is(err, errMalformed)
}

// setLink brings a link up.
func setLink(index int, attributes []byte) []byte {
	return message(rtmSetLink, flagAck, u32(0), u32(index), u32(iffUp), u32(iffUp), attributes)
}

func addAddress(index int, ip netip.Addr) []byte {
	return message(rtmNewAddr, flagAck|flagCreate, []byte{familyOf(ip), byte(ip.BitLen()), ifaNoDAD, scopeUniverse}, u32(index),
		attribute(ifaLocal, ip.AsSlice()), attribute(ifaAddress, ip.AsSlice()))
}

// A route makes one address local, or else is a default route.
type route struct {
	table         byte
	index         int
	local, source netip.Addr // optional
}

// add returns the request for the family of ip.
func (r route) add(ip netip.Addr) []byte {
	var scope, kind byte = scopeUniverse, rtnUnicast
	if r.local.IsValid() {
		scope, kind = scopeHost, rtnLocal
	}
	header := []byte{familyOf(ip), byte(r.local.BitLen()), 0, 0, r.table, protocolBoot, scope, kind}
	return message(rtmNewRoute, flagAck|flagCreate, header, u32(0),
		attribute(rtaOutput, u32(r.index)), attribute(rtaDst, r.local.AsSlice()), attribute(rtaSource, r.source.AsSlice()))
}

// A rule chooses a routing table. Conditions that are zero match every packet.
type rule struct {
	priority int
	table    byte
	from, to netip.Addr
	protocol byte
	port     uint16
}

// add and remove return the request for the family of ip.
func (r rule) add(ip netip.Addr) []byte    { return message(rtmNewRule, flagAck|flagCreate, r.encode(ip)) }
func (r rule) remove(ip netip.Addr) []byte { return message(rtmDelRule, flagAck, r.encode(ip)) }

func (r rule) encode(ip netip.Addr) []byte {
	body := slices.Concat([]byte{familyOf(ip), byte(r.to.BitLen()), byte(r.from.BitLen()), 0, r.table, 0, 0, actionLookup}, u32(0),
		attribute(fraPriority, u32(r.priority)), attribute(fraDst, r.to.AsSlice()), attribute(fraSrc, r.from.AsSlice()))
	if r.table == detourTable {
		body = append(body, attribute(fraInput, []byte("lo\x00"))...) // or packets from the device would return to it
	}
	if r.port != 0 {
		ports := le.AppendUint16(le.AppendUint16(nil, r.port), r.port)
		body = slices.Concat(body, attribute(fraProtocol, []byte{r.protocol}), attribute(fraPorts, ports))
	}
	return body
}

// A Listener is a TCP socket that listens, or a UDP socket that has no peer.
type Listener struct {
	// Network is "tcp" or "udp".
	Network string
	// Addr may be a wildcard, which then stands for its own family alone.
	Addr netip.AddrPort
	// UID owns the socket.
	UID uint32
}

// Target returns an address that leads to l in its namespace: the loopback address for a
// wildcard, and otherwise Addr.
func (l Listener) Target() netip.AddrPort {
	switch l.Addr.Addr() {
	case netip.IPv4Unspecified():
		return netip.AddrPortFrom(LoopbackIPv4, l.Addr.Port())
	case netip.IPv6Unspecified():
		return netip.AddrPortFrom(netip.IPv6Loopback(), l.Addr.Port())
	}
	return l.Addr
}

// ListListeners returns the listeners of a namespace. exchange sends requests to its
// NETLINK_SOCK_DIAG socket, and returns the whole response to each. Unlike /proc/net/tcp,
// that does not visit every connection of the machine.
func ListListeners(exchange func(requests [][]byte) ([][]byte, error)) (found []Listener, err error) {
	var networks []string
	var requests [][]byte
	for network, state := range map[string]int{"tcp": stateListen, "udp": stateClose} {
		for _, family := range []byte{afInet, afInet6} {
			body := make([]byte, diagRequestLen)
			body[0], body[1] = family, protocols[network]
			le.PutUint32(body[4:], 1<<state)
			networks, requests = append(networks, network), append(requests, message(sockDiagByFamily, flagDump, body))
		}
	}
	responses, err := exchange(requests)
	if err != nil {
		return nil, err
	}
	for i, response := range responses {
		const errNoEntry = Errno(2)
		sockets, err := splitMessages(response)
		optional := networks[i] == "udp" && errors.Is(err, errNoEntry) // the module udp_diag
		if err != nil && !optional {
			return nil, fmt.Errorf("list %s sockets: %w", networks[i], err)
		}
		for _, m := range sockets {
			if len(m) < diagMessageLen {
				return nil, errMalformed
			}
			found = appendListeners(found, networks[i], m)
		}
	}
	return found, nil
}

// appendListeners decodes an inet_diag_msg. A dual-stack socket counts as two.
func appendListeners(found []Listener, network string, m []byte) []Listener {
	port, ip, uid := binary.BigEndian.Uint16(m[4:]), netip.AddrFrom16([16]byte(m[8:])).Unmap(), le.Uint32(m[64:])
	if m[0] == afInet {
		ip = netip.AddrFrom4([4]byte(m[8:]))
	}
	if v6Only := findAttribute(m[diagMessageLen:], diagV6Only); ip == netip.IPv6Unspecified() && !slices.Contains(v6Only, 1) {
		found = append(found, Listener{network, netip.AddrPortFrom(netip.IPv4Unspecified(), port), uid})
	}
	return append(found, Listener{network, netip.AddrPortFrom(ip, port), uid})
}
