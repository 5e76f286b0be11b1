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

// Visit is a connection between a visitor and the app that goes past us.
type Visit struct {
	From netip.AddrPort
	// Idle is how long nobody has owed anybody an answer; 0: somebody does.
	Idle time.Duration
	// Queued says that nobody has accepted it yet. It may have been stolen a moment
	// ago then, and not be the app's.
	Queued bool
	// End resets it, for both of them.
	End func() error
}

// Visits implements Port. Stolen connections are the pod's too, by their
// addresses; those have ends in a traffic process.
func (in *inside) Visits(port uint16) ([]Visit, error) {
	open, err := sockdiag.Connections(in.ns, port)
	if err != nil || len(open) == 0 {
		return nil, err
	}
	ours, err := ownSockets()
	if err != nil {
		return nil, fmt.Errorf("tell the app's connections from the node's: %w", err)
	}
	var out []Visit
	for _, s := range open {
		if !ours[s.Inode] {
			out = append(out, Visit{
				From: s.Remote, Idle: s.Idle(), Queued: s.Inode == 0,
				End: func() error { return sockdiag.Destroy(in.ns, s) },
			})
		}
	}
	return out, nil
}

// Visits implements Port: those that the Proxy passes on.
func (p *Proxy) Visits(port uint16) ([]Visit, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	var out []Visit
	for conn, to := range p.conns {
		if to != port {
			continue
		}
		idle, err := sockdiag.Idle(conn)
		if err != nil {
			continue // it has just ended
		}
		out = append(out, Visit{From: addrPort(conn.RemoteAddr()), Idle: idle, End: func() error { reset(conn); return nil }})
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
