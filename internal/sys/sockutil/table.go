// This file finds the listeners on a port of this machine without disturbing them:
// it neither connects nor binds.

package sockutil

import (
	"encoding/binary"
	"encoding/hex"
	"errors"
	"net/netip"
	"strconv"
	"strings"
)

// Listeners returns the addresses at which sockets of any process wait on a "tcp" or "udp"
// port. On Windows, these include connected UDP sockets.
func Listeners(network string, port uint16) (addrs []netip.Addr, err error) {
	all, err := list(network)
	for _, a := range all {
		if a.Port() == port {
			addrs = append(addrs, a.Addr().Unmap())
		}
	}
	return addrs, err
}

// parseProcNet returns the sockets without a peer in a table of Linux; see proc_net(5).
func parseProcNet(table string) (bound []netip.AddrPort) {
	for line := range strings.Lines(table) {
		fields := strings.Fields(line)
		if len(fields) < 3 || !strings.HasSuffix(fields[2], ":0000") {
			continue
		}
		host, portText, _ := strings.Cut(fields[1], ":")
		ip, _ := hex.DecodeString(host)
		for word := ip; len(word) >= 4; word = word[4:] {
			binary.NativeEndian.PutUint32(word, binary.BigEndian.Uint32(word))
		}
		addr, ok := netip.AddrFromSlice(ip)
		if port, err := strconv.ParseUint(portText, 16, 16); ok && err == nil {
			bound = append(bound, netip.AddrPortFrom(addr, uint16(port)))
		}
	}
	return bound
}

// parseNetstat returns the sockets without a peer in the output of "netstat -an" on macOS.
func parseNetstat(table string) (bound []netip.AddrPort, err error) {
	const protocol, local, remote, state = 0, 3, 4, 5
	// Some versions hide all sockets from some callers, and a Mac always has a few.
	err = errors.New("netstat lists no sockets")
	for line := range strings.Lines(table) {
		f := strings.Fields(line)
		if len(f) <= remote || !strings.Contains(f[local], ".") {
			continue
		}
		err = nil
		waiting := f[remote] == "*.*" && (len(f) == state || f[state] == "LISTEN")
		host, number, _ := strings.CutLast(f[local], ".")
		if host == "*" && strings.HasSuffix(f[protocol], "6") { // tcp6, or tcp46 for both families
			host = "::"
		} else if host == "*" {
			host = "0.0.0.0"
		}
		addr, addrErr := netip.ParseAddr(host) // long IPv6 addresses are cut short
		if port, err := strconv.ParseUint(number, 10, 16); waiting && addrErr == nil && err == nil {
			bound = append(bound, netip.AddrPortFrom(addr, uint16(port)))
		}
	}
	return bound, err
}
