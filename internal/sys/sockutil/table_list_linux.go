package sockutil

import (
	"encoding/binary"
	"net/netip"
	"os"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

func list(network string) ([]netip.AddrPort, error) {
	// Reading /proc/net/tcp walks the table of all connections, which takes 10 ms even if it is
	// empty. It remains for the kernels and sandboxes that lack sock_diag.
	if network == "tcp" {
		if bound, err := dumpListeners(); err == nil {
			return bound, nil
		}
	}
	table, err := os.ReadFile("/proc/net/" + network)
	table6, _ := os.ReadFile("/proc/net/" + network + "6") // IPv6 may be disabled
	return parseProcNet(string(table) + string(table6)), err
}

// dumpListeners returns the addresses of all TCP listeners; see sock_diag(7).
func dumpListeners() (bound []netip.AddrPort, _ error) {
	// The layouts of inet_diag_req_v2 and inet_diag_msg.
	const requestSize, statesOffset, portOffset, addrOffset = 56, 4, 4, 8
	for _, family := range []struct{ id, addrSize byte }{{unix.AF_INET, 4}, {unix.AF_INET6, 16}} {
		body := [requestSize]byte{family.id, unix.IPPROTO_TCP}
		binary.NativeEndian.PutUint32(body[statesOffset:], 1<<unix.BPF_TCP_LISTEN)
		req := nl.NewNetlinkRequest(nl.SOCK_DIAG_BY_FAMILY, unix.NLM_F_DUMP)
		req.AddRawData(body[:])
		replies, err := req.Execute(unix.NETLINK_INET_DIAG, nl.SOCK_DIAG_BY_FAMILY)
		if err != nil {
			return nil, err
		}
		for _, reply := range replies {
			addr, _ := netip.AddrFromSlice(reply[addrOffset:][:family.addrSize])
			bound = append(bound, netip.AddrPortFrom(addr, binary.BigEndian.Uint16(reply[portOffset:])))
		}
	}
	return bound, nil
}
