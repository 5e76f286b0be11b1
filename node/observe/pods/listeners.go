//go:build linux

package pods

import (
	"fmt"
	"sync"

	"trivet/internal/sys/netns"
	"trivet/internal/sys/sockdiag"
)

// A queueReader finds the connections that programs do not accept. Their requests leave no
// other trace, because nobody reads them.
type queueReader struct {
	// last and current have the lengths of the accept queues that are not empty, by the listener's inode.
	last, current map[uint32]uint32
}

// advance begins the next reading.
func (q *queueReader) advance() { q.last, q.current = q.current, make(map[uint32]uint32) }

// countUnaccepted returns the number of connections that wait at the listeners of some processes, if
// connections also waited there at the last reading. A process that has just ended has none.
func (q *queueReader) countUnaccepted(pids []int) (n uint64) {
	ns, err := netns.Open(fmt.Sprintf("/proc/%d/ns/net", pids[0]))
	if err != nil {
		return 0
	}
	defer ns.Close()
	listeners, _ := sockdiag.Listeners(ns)
	// Containers can share a network. Reading their descriptors is costly, and rarely needed.
	listOwn := sync.OnceValue(func() map[uint32]bool { return listInodes(pids) })
	for _, l := range listeners {
		if l.Queued == 0 {
			continue
		}
		q.current[l.Inode] = l.Queued
		if q.last[l.Inode] > 0 && listOwn()[l.Inode] {
			n += uint64(l.Queued)
		}
	}
	return n
}

// listInodes returns the sockets that some processes have open.
func listInodes(pids []int) map[uint32]bool {
	inodes := make(map[uint32]bool)
	for _, pid := range pids {
		_ = sockdiag.AddInodes(inodes, pid) // a process that has ended has none
	}
	return inodes
}

// countUnread returns the bytes that wait in the TCP connections that some processes have accepted, or unknownSockets.
// A mesh's proxy has sockets in the same network, and an idle client can have unread data for good, so neither counts.
func countUnread(pids []int) (n int) {
	ns, err := netns.Open(fmt.Sprintf("/proc/%d/ns/net", pids[0]))
	if err != nil {
		return unknownSockets
	}
	defer ns.Close()
	listeners, err := sockdiag.Listeners(ns)
	if err != nil {
		return unknownSockets
	}
	own, ports := listInodes(pids), make(map[uint16]bool)
	for _, l := range listeners {
		if own[l.Inode] {
			ports[l.Local.Port()] = true
		}
	}
	if len(ports) == 0 {
		return unknownSockets // any requests come another way
	}
	if countSockets(pids[0]) == len(listeners) {
		return 0 // listing the connections would walk those of the whole node
	}
	connections, err := sockdiag.Connected(ns)
	if err != nil {
		return unknownSockets
	}
	for _, c := range connections {
		// The kernel counts the peer's FIN as a byte.
		if own[c.Inode] && ports[c.Local.Port()] && c.Queued > 1 {
			n += int(c.Queued)
		}
	}
	return n
}
