package steal

import (
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"trivet/node/traffic/sockdiag"
)

// An ExistingConn is an inbound connection of the application that was not stolen.
type ExistingConn struct {
	From netip.AddrPort
	// Idle is the time since the last response, or 0 if a request is outstanding.
	Idle time.Duration
	// Queued is set if the connection is still in an accept queue, which may be that
	// of the backend.
	Queued bool
	// Reset resets the connection at both ends.
	Reset func() error
}

// ExistingConns implements steal.Backend. Stolen connections have the same
// addresses as the application's, so they are excluded by socket inode.
func (in *inside) ExistingConns(port uint16) ([]ExistingConn, error) {
	open, err := sockdiag.Connections(in.NS, port)
	if err != nil || len(open) == 0 {
		return nil, err
	}
	ours, err := ownSockets()
	if err != nil {
		return nil, fmt.Errorf("list the node's sockets: %w", err)
	}
	var out []ExistingConn
	for _, s := range open {
		if !ours[s.Inode] {
			out = append(out, ExistingConn{
				From: s.Remote, Idle: s.Idle(), Queued: s.Inode == 0,
				Reset: func() error { return sockdiag.Destroy(in.NS, s) },
			})
		}
	}
	return out, nil
}

// ExistingConns implements steal.Backend. It lists the passed-through connections.
func (p *Proxy) ExistingConns(port uint16) ([]ExistingConn, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	var out []ExistingConn
	for conn, to := range p.conns {
		if to != port {
			continue
		}
		idle, err := sockdiag.Idle(conn)
		if err != nil {
			continue // closed concurrently
		}
		out = append(out, ExistingConn{From: addrPort(conn.RemoteAddr()), Idle: idle, Reset: func() error { reset(conn); return nil }})
	}
	return out, nil
}

// ownSockets returns the inodes of the sockets of this process and of those that
// have the same parent: while the node is upgraded there are two that carry
// traffic.
func ownSockets() (map[uint32]bool, error) {
	stats, err := filepath.Glob("/proc/[0-9]*/stat")
	if err != nil {
		return nil, err
	}
	out := map[uint32]bool{}
	for _, path := range stats {
		pid := filepath.Base(filepath.Dir(path))
		if pid != strconv.Itoa(os.Getpid()) && parentOf(path) != os.Getppid() {
			continue
		}
		links, err := filepath.Glob("/proc/" + pid + "/fd/*")
		if err != nil {
			return nil, err
		}
		for _, l := range links {
			to, _ := os.Readlink(l) // it may be closed by now
			text, isSocket := strings.CutPrefix(to, "socket:[")
			if n, err := strconv.ParseUint(strings.TrimSuffix(text, "]"), 10, 32); isSocket && err == nil {
				out[uint32(n)] = true
			}
		}
	}
	return out, nil
}

// parentOf reads the parent's id from /proc/PID/stat; 0 if the process is gone.
func parentOf(path string) int {
	text, err := os.ReadFile(path)
	if err != nil {
		return 0
	}
	// "PID (NAME) STATE PARENT ...", and the name may have anything in it.
	f := strings.Fields(string(text[strings.LastIndexByte(string(text), ')')+1:]))
	if len(f) < 2 {
		return 0
	}
	n, _ := strconv.Atoi(f[1])
	return n
}
