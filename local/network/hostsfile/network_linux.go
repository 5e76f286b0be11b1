package hostsfile

import (
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"os"
	"slices"
	"strings"
	"syscall"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"
)

const (
	tablePrefix = "trivet-hosts-"
	// firstPriority is the lowest priority that a NAT chain may have, so it runs before the chains of
	// container engines.
	firstPriority = -199
	// batchSize keeps a message within the 64 KiB of a netlink attribute.
	batchSize = 512
)

// A systemNetwork redirects with a table for each session:
//
//	chain output {
//		type nat hook output priority -199
//		dnat to ip daddr : ip daddr . meta l4proto . th dport map @ports
//	}
type systemNetwork struct {
	// table is nil if nftables is not available.
	table   *nftables.Table
	applied map[Redirect]bool
}

func (n *systemNetwork) open(owner string, alive map[string]bool) string {
	var c nftables.Conn
	tables, err := c.ListTablesOfFamily(nftables.TableFamilyIPv4)
	for _, table := range tables {
		if other, ok := strings.CutPrefix(table.Name, tablePrefix); ok && !alive[other] {
			c.DelTable(table)
		}
	}
	if err == nil {
		err = c.Flush()
	}
	if err == nil {
		n.table = &nftables.Table{Family: nftables.TableFamilyIPv4, Name: tablePrefix + owner}
		err = n.create()
	}
	if err == nil {
		return ""
	}
	n.table = nil
	if errno, ok := errors.AsType[syscall.Errno](err); ok {
		err = errno
	}
	return err.Error()
}

func (n *systemNetwork) ports() *nftables.Set {
	return &nftables.Set{
		Table: n.table, ID: 1, Name: "ports", IsMap: true, DataType: nftables.TypeInetService,
		KeyType: nftables.MustConcatSetType(nftables.TypeIPAddr, nftables.TypeInetProto, nftables.TypeInetService),
	}
}

// create replaces the table with one that has no redirects.
func (n *systemNetwork) create() error {
	var c nftables.Conn
	chains, err := c.ListChainsOfTableFamily(nftables.TableFamilyIPv4)
	if err != nil {
		return err
	}
	// Of the sessions that have a Service, the oldest serves it. A short one then resets nothing.
	priority := nftables.ChainPriority(firstPriority)
	for _, chain := range chains {
		if strings.HasPrefix(chain.Table.Name, tablePrefix) && chain.Priority != nil {
			priority = max(priority, *chain.Priority+1)
		}
	}
	c.DelTable(c.AddTable(n.table))
	c.AddTable(n.table)
	ports := n.ports()
	if err := c.AddSet(ports, nil); err != nil {
		return err
	}
	chain := c.AddChain(&nftables.Chain{
		Table:    n.table,
		Name:     "output",
		Type:     nftables.ChainTypeNAT,
		Hooknum:  nftables.ChainHookOutput,
		Priority: &priority,
	})
	// The key takes the first three words of register 1.
	const addressOffset, portOffset = 16, 2
	c.AddRule(&nftables.Rule{Table: n.table, Chain: chain, Exprs: []expr.Any{
		&expr.Payload{DestRegister: unix.NFT_REG_1, Base: expr.PayloadBaseNetworkHeader, Offset: addressOffset, Len: 4},
		&expr.Meta{Register: unix.NFT_REG32_01, Key: expr.MetaKeyL4PROTO},
		&expr.Payload{DestRegister: unix.NFT_REG32_02, Base: expr.PayloadBaseTransportHeader, Offset: portOffset, Len: 2},
		&expr.Lookup{
			SourceRegister: unix.NFT_REG_1,
			DestRegister:   unix.NFT_REG_2,
			IsDestRegSet:   true,
			SetID:          ports.ID,
			SetName:        ports.Name,
		},
		&expr.Payload{DestRegister: unix.NFT_REG_1, Base: expr.PayloadBaseNetworkHeader, Offset: addressOffset, Len: 4},
		&expr.NAT{Type: expr.NATTypeDestNAT, Family: unix.NFPROTO_IPV4, RegAddrMin: unix.NFT_REG_1, RegProtoMin: unix.NFT_REG_2},
	}})
	n.applied = make(map[Redirect]bool)
	return c.Flush()
}

func (*systemNetwork) prepare([]netip.Addr) error { return nil }

func (n *systemNetwork) apply(redirects []Redirect, _ []Record) (err error) {
	if n.table == nil {
		return nil
	}
	defer func() {
		if err != nil {
			n.applied, err = nil, fmt.Errorf("update nftables: %w", err)
		}
	}()
	// Reloading a firewall often removes all tables.
	if !n.isIntact() {
		if err := n.create(); err != nil {
			return err
		}
	}
	stale, wanted := maps.Clone(n.applied), make(map[Redirect]bool)
	var added []Redirect
	for _, r := range redirects {
		if !n.applied[r] {
			added = append(added, r)
		}
		wanted[r] = true
		delete(stale, r)
	}
	n.applied = wanted
	if err := n.change((*nftables.Conn).SetDeleteElements, slices.Collect(maps.Keys(stale))); err != nil {
		return err
	}
	return n.change((*nftables.Conn).SetAddElements, added)
}

// change adds or deletes the elements for redirects.
func (n *systemNetwork) change(op func(*nftables.Conn, *nftables.Set, []nftables.SetElement) error, redirects []Redirect) error {
	for batch := range slices.Chunk(redirects, batchSize) {
		elements := make([]nftables.SetElement, len(batch))
		for i, r := range batch {
			// Each part of the key is padded to a word.
			key := append(r.From.Addr.Addr().AsSlice(), unix.IPPROTO_TCP, 0, 0, 0, 0, 0, 0, 0)
			if r.From.Network == "udp" {
				key[4] = unix.IPPROTO_UDP
			}
			binary.BigEndian.PutUint16(key[8:], r.From.Addr.Port())
			elements[i] = nftables.SetElement{Key: key, Val: binary.BigEndian.AppendUint16(nil, r.To)}
		}
		var c nftables.Conn
		if err := errors.Join(op(&c, n.ports(), elements), c.Flush()); err != nil {
			return err
		}
	}
	return nil
}

func (n *systemNetwork) isIntact() bool {
	if n.table == nil {
		return true
	}
	_, err := new(nftables.Conn).ListTableOfFamily(n.table.Name, n.table.Family)
	return err == nil && n.applied != nil
}

// flushCache tells nscd, if it runs. The other resolvers look at the file by themselves.
func (*systemNetwork) flushCache() {
	if _, err := os.Stat("/var/run/nscd/socket"); err == nil {
		_, _ = runProgram("/usr/sbin/nscd", "--invalidate", "hosts")
	}
}

func (n *systemNetwork) close() error {
	if n.table == nil {
		return nil
	}
	var c nftables.Conn
	c.DelTable(c.AddTable(n.table)) // it may be gone
	return c.Flush()
}
