package dialer

import (
	"bytes"
	"context"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"trivet/internal/sys/fsutil"
)

const (
	// lookupHeadStart is the most that a lookup delays a dial to a name with known addresses.
	lookupHeadStart = 20 * time.Millisecond
	// overdueAfter is when a pending lookup is reported as unanswered.
	overdueAfter = 3 * time.Second
	// lookupTimeout leaves time to pass over two name servers that do not answer.
	lookupTimeout = 15 * time.Second
	// recheckAfter is the age at which [LookupError] repeats a lookup.
	recheckAfter = 5 * time.Second
)

// serverNames is shared by the process, so that one connection's lookup serves all others.
var serverNames = &resolver{getenv: os.Getenv, lookupIP: func(ctx context.Context, name string) ([]netip.Addr, error) {
	resolvConf, _ := os.ReadFile("/etc/resolv.conf") // without it, the name stays as it is
	return net.DefaultResolver.LookupNetIP(ctx, "ip", qualify(name, string(resolvConf)))
}}

// KeepAddresses makes the last known addresses of [Server] outlast the process, in a
// subdirectory of stateDir. Several processes may share it. Call it before the first dial.
func KeepAddresses(stateDir string) {
	serverNames.mu.Lock()
	defer serverNames.mu.Unlock()
	serverNames.dir = filepath.Join(stateDir, "addresses")
}

// Lookup returns the IP addresses that [Server] would dial for a host:port address.
// The caller must not modify them.
func Lookup(ctx context.Context, address string) ([]netip.Addr, error) {
	if name := nameOf(address); name != "" {
		h, err := serverNames.resolve(ctx, name)
		return h.addrs, err
	}
	ip, err := netip.ParseAddrPort(address)
	if err != nil {
		return nil, err
	}
	return []netip.Addr{ip.Addr()}, nil
}

// LookupError returns the error of the latest lookup for a server's host:port address, if any.
// It does not block. Calling it regularly keeps the error and the last known addresses current.
func LookupError(address string) error {
	name := nameOf(address)
	if name == "" {
		return nil
	}
	return serverNames.refresh(name, recheckAfter).problem()
}

// nameOf returns the host of a host:port address, or "" if there is nothing to look up.
func nameOf(address string) string {
	name, _, _ := net.SplitHostPort(address)
	if _, err := netip.ParseAddr(name); err == nil {
		return ""
	}
	return name
}

// A resolver remembers the addresses of servers' names. It runs at most one lookup for each name.
type resolver struct {
	lookupIP func(ctx context.Context, name string) ([]netip.Addr, error)
	getenv   func(string) string

	mu    sync.Mutex
	dir   string          // guarded by mu; has a file for each name, unless it is ""
	hosts map[string]host // guarded by mu
}

// A host is what a resolver knows about a name.
type host struct {
	name    string
	addrs   []netip.Addr  // the last known; replaced, never modified
	err     error         // of the latest lookup that has finished
	started time.Time     // of the latest lookup
	pending chan struct{} // closed when that lookup finishes, and nil from then on
}

func (h host) problem() error {
	if h.err == nil && h.pending != nil && time.Since(h.started) > overdueAfter {
		return noAnswer(h.name, nil)
	}
	return h.err
}

func noAnswer(name string, cause error) error {
	return &net.DNSError{Name: name, Err: "DNS does not answer", IsTimeout: true, UnwrapErr: cause}
}

// resolve returns a host with at least one address.
func (r *resolver) resolve(ctx context.Context, name string) (host, error) {
	h := r.refresh(name, 0)
	var overdue <-chan time.Time
	switch {
	case len(h.addrs) == 0: // only the lookup can help
	case h.err != nil:
		return h, nil // it will probably fail again
	default:
		overdue = time.After(lookupHeadStart - time.Since(h.started))
	}
	select {
	case <-h.pending:
	case <-overdue:
	case <-ctx.Done():
	}
	h = r.current(name)
	switch {
	case len(h.addrs) > 0:
		return h, nil
	case h.err != nil:
		return h, h.err
	}
	return h, noAnswer(name, ctx.Err())
}

func (r *resolver) current(name string) host {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.hosts[name]
}

// refresh starts a lookup, unless one is pending or has started within maxAge.
func (r *resolver) refresh(name string, maxAge time.Duration) host {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.hosts == nil {
		r.hosts = make(map[string]host)
	}
	h, ok := r.hosts[name]
	if !ok {
		h = host{name: name, addrs: r.recallLocked(name)}
	}
	if h.pending == nil && time.Since(h.started) >= maxAge {
		h.started, h.pending = time.Now(), make(chan struct{})
		r.hosts[name] = h
		go r.lookup(h, r.dir)
	}
	return h
}

// recallLocked returns the addresses that are known before the first lookup.
func (r *resolver) recallLocked(name string) (addrs []netip.Addr) {
	var text string
	// For SERVICE.NAMESPACE.svc, the kubelet passes the cluster IP as of the container's start.
	if labels := strings.Split(name, "."); len(labels) > 2 && labels[2] == "svc" {
		text = r.getenv(strings.ToUpper(strings.ReplaceAll(labels[0], "-", "_")) + "_SERVICE_HOST")
	}
	if text == "" && r.dir != "" {
		data, _ := os.ReadFile(filepath.Join(r.dir, name)) // missing until a lookup has succeeded
		text = string(data)
	}
	for field := range strings.FieldsSeq(text) {
		if ip, err := netip.ParseAddr(field); err == nil {
			addrs = append(addrs, ip)
		}
	}
	return addrs
}

// lookup outlives the dial that started it, so that a slow answer serves the next dial.
func (r *resolver) lookup(h host, dir string) {
	ctx, cancel := context.WithTimeout(context.Background(), lookupTimeout)
	defer cancel()
	found, err := r.lookupIP(ctx, h.name)
	// Even "no such host" keeps the old addresses, because a misconfigured name server says that too.
	if err == nil {
		h.addrs = nil
		for _, ip := range found {
			h.addrs = append(h.addrs, ip.Unmap())
		}
	}
	pending := h.pending
	h.err, h.pending = err, nil
	r.mu.Lock()
	r.hosts[h.name] = h
	r.mu.Unlock()
	close(pending)
	if err == nil && dir != "" {
		_ = fsutil.Save(filepath.Join(dir, h.name), func() error { h.save(dir); return nil })
	}
}

// save ignores errors: a full disk has a check of its own, and the next lookup tries again.
func (h host) save(dir string) {
	var text []byte
	for _, ip := range slices.SortedFunc(slices.Values(h.addrs), netip.Addr.Compare) {
		text = append(ip.AppendTo(text), '\n')
	}
	path := filepath.Join(dir, h.name)
	if old, _ := os.ReadFile(path); !bytes.Equal(old, text) {
		_ = os.Mkdir(dir, 0o700)
		_ = fsutil.WriteFile(path, text, 0o600)
	}
}
