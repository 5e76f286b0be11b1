package serverpool

import (
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"trivet/internal/sys/fsutil"
)

const (
	bookFile = "known-servers"
	// maxLearned is twice the largest cluster.
	maxLearned = 10
)

// An AddressBook holds the addresses that a cluster's servers have advertised, newest
// first. Old addresses stay until newer ones displace them, so a server with an outdated
// membership cannot erase a working address. The book also remembers which cluster
// that is, and its highest epoch. It is safe for concurrent use.
type AddressBook struct {
	path   string
	memory clusterMemory

	mu        sync.Mutex
	addresses []string // replaced, never modified
}

// OpenAddressBook loads the book in dir, which several processes may share. It ignores
// an unreadable file and malformed lines. If dir is empty, the book is kept in memory.
func OpenAddressBook(dir string) *AddressBook {
	if dir == "" {
		return new(AddressBook)
	}
	path := filepath.Join(dir, bookFile)
	data, _ := os.ReadFile(path)
	return &AddressBook{
		path: path, memory: clusterMemory{dir: dir}, addresses: cleanAddresses(strings.Fields(string(data))),
	}
}

// cleanAddresses returns the first maxLearned distinct, well-formed addresses.
func cleanAddresses(addresses []string) (out []string) {
	for _, address := range addresses {
		if _, _, err := net.SplitHostPort(address); err == nil && len(out) < maxLearned && !slices.Contains(out, address) {
			out = append(out, address)
		}
	}
	return out
}

// Origin returns the value of [OriginKey] for the cluster that the book's directory has recorded, or "".
func (b *AddressBook) Origin() string {
	cluster, _ := b.memory.load()
	return cluster.Origin
}

func (b *AddressBook) list() []string {
	if b == nil {
		return nil
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.addresses
}

// add records a membership. After an error, the addresses are still known in memory.
func (b *AddressBook) add(addresses []string) error {
	if b == nil {
		return nil
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if !slices.ContainsFunc(cleanAddresses(addresses), func(a string) bool { return !slices.Contains(b.addresses, a) }) {
		return nil
	}
	b.addresses = cleanAddresses(slices.Concat(addresses, b.addresses))
	if b.path == "" {
		return nil
	}
	text := strings.Join(b.addresses, "\n") + "\n"
	return fsutil.Save(b.path, func() error { return fsutil.WriteFile(b.path, []byte(text), 0o600) })
}
