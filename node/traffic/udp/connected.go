package udp

import (
	"bufio"
	"fmt"
	"io"
	"os"
	"strconv"
	"strings"
)

// states of a UDP socket in the kernel's list; the others do not occur.
const stateConnected = "01"

// Bound counts the pod's own sockets of a port, over all addresses: those that
// take anybody's datagrams, and those that are connected to one peer. The kernel
// gives a connected socket what that peer sends before it asks anybody else, so
// that it cannot be stolen.
func (s *Socket) Bound(port uint16) (open, connected int, err error) {
	err = s.ns.Do(func() error {
		for _, name := range []string{"udp", "udp6"} {
			// Of this thread: the process's first one is elsewhere.
			f, err := os.Open("/proc/thread-self/net/" + name)
			if os.IsNotExist(err) {
				continue // the kernel has no IPv6
			}
			if err != nil {
				return err
			}
			a, b, err := count(f, port)
			f.Close()
			if err != nil {
				return err
			}
			open, connected = open+a, connected+b
		}
		return nil
	})
	if err != nil {
		return 0, 0, fmt.Errorf("look for the sockets of port %d: %w", port, err)
	}
	return open, connected, nil
}

// count reads the kernel's list: a line of titles, then one socket a line as
// "number: local remote state ...", with addresses as "HEX:PORT".
func count(r io.Reader, port uint16) (open, connected int, err error) {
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
			open++
		}
	}
	return open, connected, lines.Err()
}
