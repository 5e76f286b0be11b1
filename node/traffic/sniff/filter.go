//go:build linux

package sniff

import (
	"golang.org/x/net/bpf"
	"golang.org/x/sys/unix"
	"gvisor.dev/gvisor/pkg/tcpip/header"
)

// hiddenTTL marks the packets of a hidden socket. No system has it as a default, and unlike a
// firewall mark, it means nothing to the rules of a service mesh.
const hiddenTTL = 213

// Hide keeps the connection that the TCP socket fd is about to make within its own namespace
// from all captures, also from those of other processes.
func Hide(fd int, ipv4 bool) error {
	if ipv4 {
		return unix.SetsockoptInt(fd, unix.IPPROTO_IP, unix.IP_TTL, hiddenTTL)
	}
	return unix.SetsockoptInt(fd, unix.IPPROTO_IPV6, unix.IPV6_UNICAST_HOPS, hiddenTTL)
}

// Offsets in bytes of the fields of IP headers.
const (
	ipv4Fragment, ipv4TTL, ipv4Protocol = 6, 8, 9
	ipv6NextHeader, ipv6HopLimit        = 6, 7
	// jumboSize is the size of the hop-by-hop header that Linux adds to a packet above 64 KiB.
	jumboSize = 8
)

// maxCallers keeps a program within the memory that old kernels allow a socket.
const maxCallers = 200

// newFilter returns a program that accepts the packets of inbound connections to port, from callers
// with the given ports or else from all. A packet begins at its IP header.
func newFilter(port uint16, callers []uint16) ([]bpf.RawInstruction, error) {
	const fragmentOffsetMask = 0x1fff
	const ttl, sourcePort = 0, 1 // slots of scratch memory
	drop, accept := bpf.RetConstant{Val: 0}, bpf.RetConstant{Val: blockBytes}
	// when runs a block, which must end in a return unless it is to fall through, if A equals value.
	when := func(value uint32, block ...bpf.Instruction) []bpf.Instruction {
		return append([]bpf.Instruction{bpf.JumpIf{Cond: bpf.JumpEqual, Val: value, SkipFalse: uint8(len(block))}}, block...)
	}
	require := func(load bpf.Instruction, value uint32) []bpf.Instruction {
		return []bpf.Instruction{load, bpf.JumpIf{Cond: bpf.JumpEqual, Val: value, SkipTrue: 1}, drop}
	}
	loadByte := func(offset uint32) bpf.Instruction { return bpf.LoadAbsolute{Off: offset, Size: 1} }
	// These expect the offset of the TCP header in X.
	source, destination := bpf.LoadIndirect{Off: 0, Size: 2}, bpf.LoadIndirect{Off: 2, Size: 2}
	packetType := bpf.LoadExtension{Num: bpf.ExtType}

	loopback := join(
		require(packetType, unix.PACKET_HOST), // each packet also appears as outgoing
		bpf.LoadScratch{Dst: bpf.RegA, N: ttl}, when(hiddenTTL, drop),
		source, when(uint32(port), accept),
		require(destination, uint32(port)), accept,
	)
	ports := join(
		bpf.LoadExtension{Num: bpf.ExtLinkLayerType}, when(unix.ARPHRD_LOOPBACK, loopback...),
		packetType, when(unix.PACKET_OUTGOING, join(require(source, uint32(port)), accept)...),
		when(unix.PACKET_OTHERHOST, drop),
		require(destination, uint32(port)), accept,
	)
	ipv4 := join(
		require(loadByte(ipv4Protocol), unix.IPPROTO_TCP),
		bpf.LoadAbsolute{Off: ipv4Fragment, Size: 2}, bpf.JumpIf{Cond: bpf.JumpBitsSet, Val: fragmentOffsetMask, SkipFalse: 1}, drop,
		loadByte(ipv4TTL), bpf.StoreScratch{Src: bpf.RegA, N: ttl}, bpf.LoadMemShift{Off: 0}, ports,
	)
	skipJumbo := bpf.LoadConstant{Dst: bpf.RegX, Val: header.IPv6MinimumSize + jumboSize}
	ipv6 := join(
		loadByte(ipv6HopLimit), bpf.StoreScratch{Src: bpf.RegA, N: ttl}, bpf.LoadConstant{Dst: bpf.RegX, Val: header.IPv6MinimumSize},
		loadByte(ipv6NextHeader),
		when(unix.IPPROTO_HOPOPTS, skipJumbo, loadByte(header.IPv6MinimumSize)),
		when(unix.IPPROTO_TCP, ports...), drop,
	)
	program := join(bpf.LoadExtension{Num: bpf.ExtProto}, when(unix.ETH_P_IP, ipv4...), when(unix.ETH_P_IPV6, ipv6...), drop)
	if len(callers) == 0 || len(callers) > maxCallers {
		return bpf.Assemble(program)
	}
	for i := range program {
		if program[i] == accept {
			program[i] = bpf.Jump{Skip: uint32(len(program) - i - 1)}
		}
	}
	// One of the two ports is the server's, so their exclusive or tells the other.
	program = join(program, source, bpf.StoreScratch{Src: bpf.RegA, N: sourcePort},
		destination, bpf.LoadScratch{Dst: bpf.RegX, N: sourcePort}, bpf.ALUOpX{Op: bpf.ALUOpXor})
	for _, caller := range callers {
		program = append(program, when(uint32(caller^port), accept)...)
	}
	return bpf.Assemble(append(program, drop))
}

// join concatenates instructions and slices of them.
func join(parts ...any) (program []bpf.Instruction) {
	for _, part := range parts {
		if block, ok := part.([]bpf.Instruction); ok {
			program = append(program, block...)
		} else {
			program = append(program, part.(bpf.Instruction))
		}
	}
	return program
}
