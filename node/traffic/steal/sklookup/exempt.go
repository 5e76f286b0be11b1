//go:build linux

package sklookup

import (
	"fmt"
	"net/netip"
	"os"
	"time"

	"github.com/cilium/ebpf"
)

// exemptLifetime outlasts an attempt of a [steal.DialQueue].
const exemptLifetime = 30 * time.Second

// connection is struct connection in bpf/exempt.h.
type connection struct {
	Src, Dst         [16]byte
	SrcPort, DstPort uint16
}

const connectionSize = 36

// exemptConn is an [exemptFunc].
func (b *Backend) exemptConn(src, dst netip.AddrPort) (undo func(), err error) {
	now, err := monotonic()
	if err != nil {
		return nil, err
	}
	key := connection{src.Addr().As16(), dst.Addr().As16(), src.Port(), dst.Port()}
	if err := b.exempt.with(func(m *ebpf.Map) error { return m.Put(key, now+uint64(exemptLifetime)) }); err != nil {
		return nil, fmt.Errorf("exempt connection: %w", err)
	}
	return func() {
		_ = b.exempt.with(func(m *ebpf.Map) error { return m.Delete(key) }) // otherwise it expires
	}, nil
}

// Exemptions returns the map of connections that are never stolen, as declared in
// bpf/exempt.h. The caller must close it.
func (b *Backend) Exemptions() (*ebpf.Map, error) {
	c, err := b.exempt.clone()
	if err != nil {
		return nil, err
	}
	return c.m, nil
}

func adoptExempt(f *os.File) (*bpfMap, error) { return adoptMap(f, ebpf.LRUHash, connectionSize, 8) }
