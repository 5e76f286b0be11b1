//go:build linux

package pods

import (
	"os"
	"slices"
	"strconv"

	"github.com/prometheus/procfs"

	"trivet/rowset"
)

// unknownSockets stands for a count that could not be read.
const unknownSockets = -1

// countSockets returns the TCP sockets in use in the network namespace of a process, including those that listen.
// The kernel keeps these totals, so unlike a list of the sockets they cost next to nothing.
func countSockets(pid int) int {
	fs, err := procfs.NewFS("/proc/" + strconv.Itoa(pid))
	if err != nil {
		return unknownSockets
	}
	v4, err := fs.NetSockstat()
	if err != nil {
		return unknownSockets
	}
	protocols := v4.Protocols
	// This fails if the kernel has no IPv6.
	if v6, err := fs.NetSockstat6(); err == nil {
		protocols = slices.Concat(protocols, v6.Protocols)
	}
	var n int
	for _, p := range protocols {
		if p.Protocol == "TCP" || p.Protocol == "TCP6" {
			n += p.InUse
		}
	}
	return n
}

// countOwnSockets is countSockets, unless the process shares the node's network, whose sockets say nothing about it.
func countOwnSockets(pid int) int {
	network := func(process string) string {
		id, _ := os.Readlink("/proc/" + process + "/ns/net") // a process that has ended has no count either
		return id
	}
	if own := network(strconv.Itoa(pid)); own == network("1") || own == network("self") {
		return unknownSockets
	}
	return countSockets(pid)
}

func appendCount(data []byte, n int) []byte {
	if n == unknownSockets {
		return rowset.AppendNull(data)
	}
	return rowset.AppendNumber(data, uint64(n))
}
