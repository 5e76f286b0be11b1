package sandbox

import (
	"fmt"
	"os"

	"golang.org/x/sys/unix"

	"trivet/local/network/hostsfile"
	"trivet/local/network/netstack"
)

// maxDump is the size of the largest datagram in a netlink dump.
const maxDump = 32 << 10

// A scanner lists listeners with sock_diag(7).
type scanner struct {
	file *os.File
	buf  []byte
}

// scan returns the addresses at which a namespace accepts connections. For a wildcard,
// they include the loopback address.
func (s *scanner) scan(socket socketFunc) (map[endpoint]bool, error) {
	if s.file == nil {
		fd, err := socket(unix.AF_NETLINK, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, unix.NETLINK_SOCK_DIAG)
		if err != nil {
			return nil, fmt.Errorf("open sock_diag: %w", err)
		}
		s.file, s.buf = os.NewFile(uintptr(fd), "sock_diag"), make([]byte, maxDump)
	}
	listeners, err := netstack.ListListeners(s.exchange)
	found := map[endpoint]bool{}
	for _, l := range listeners {
		if hostsfile.Range.Contains(l.Addr.Addr()) {
			continue // one of another session's many ports for Services
		}
		found[endpoint{l.Network, l.Addr}] = true
		found[endpoint{l.Network, l.Target()}] = true
	}
	return found, err
}

// exchange returns the whole response to each request.
func (s *scanner) exchange(requests [][]byte) ([][]byte, error) {
	responses := make([][]byte, len(requests))
	for i, request := range requests {
		if _, err := s.file.Write(request); err != nil {
			return nil, err
		}
		for !netstack.IsComplete(responses[i]) {
			n, err := s.file.Read(s.buf)
			if err != nil {
				return nil, err
			}
			responses[i] = append(responses[i], s.buf[:n]...)
		}
	}
	return responses, nil
}

func (s *scanner) close() {
	if s.file != nil {
		_ = s.file.Close()
	}
}
