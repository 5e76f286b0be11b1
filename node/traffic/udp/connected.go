//go:build linux

package udp

import (
	"bufio"
	"fmt"
	"io"
	"os"
	"strconv"
	"strings"
)

// stateConnected is TCP_ESTABLISHED, the state of a connected socket in
// /proc/net/udp.
const stateConnected = "01"

// CountSockets counts the pod's UDP sockets on port. Datagrams from a connected
// socket's peer bypass sk_lookup and cannot be stolen.
func (s *Socket) CountSockets(port uint16) (unconnected, connected int, err error) {
	err = s.ns.Do(func() error {
		for _, name := range []string{"udp", "udp6"} {
			// Only this thread is in the pod's namespace, so /proc/self would be wrong.
			f, err := os.Open("/proc/thread-self/net/" + name)
			if os.IsNotExist(err) {
				continue // the kernel has no IPv6
			}
			if err != nil {
				return err
			}
			a, b, err := countSockets(f, port)
			f.Close()
			if err != nil {
				return err
			}
			unconnected, connected = unconnected+a, connected+b
		}
		return nil
	})
	if err != nil {
		return 0, 0, fmt.Errorf("count UDP sockets on port %d: %w", port, err)
	}
	return unconnected, connected, nil
}

// countSockets reads the kernel's list: a line of titles, then one socket a line as
// "number: local remote state ...", with addresses as "HEX:PORT".
func countSockets(r io.Reader, port uint16) (unconnected, connected int, err error) {
	lines := bufio.NewScanner(r)
	for lines.Scan() {
		fields := strings.Fields(lines.Text())
		if len(fields) < 4 {
			continue
		}
		_, text, _ := strings.Cut(fields[1], ":")
		if n, err := strconv.ParseUint(text, 16, 16); err != nil || uint16(n) != port {
			continue
		}
		if fields[3] == stateConnected {
			connected++
		} else {
			unconnected++
		}
	}
	return unconnected, connected, lines.Err()
}
