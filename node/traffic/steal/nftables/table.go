//go:build linux

package nftables

import (
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"github.com/google/nftables/userdata"
	"golang.org/x/sys/unix"

	"trivet/internal/sys/netns"
)

// Names within a table.
const (
	chainName    = "steal"
	leaseSetName = "lease"
)

const (
	// ownMark is the SO_MARK of the node's connections to the application. It avoids
	// the low 16 bits, which kube-proxy and service meshes use.
	ownMark = 0x74720000
	// loopbackIndex is LOOPBACK_IFINDEX. Packets to any local address leave through it.
	loopbackIndex = 1
)

// leaseKey is the only element of the lease set. Rules look up the packet's
// protocol in it.
var leaseKey = []byte{unix.IPPROTO_TCP}

// families get one table each, because NAT in an inet table needs Linux 5.2.
var families = []nftables.TableFamily{nftables.TableFamilyIPv4, nftables.TableFamilyIPv6}

// NATTable names a pair of nftables tables. It holds no resources and can be used
// from any goroutine or process.
type natTable struct {
	// NS must stay open while the table is in use.
	NS *netns.Handle
	// Name has at most 31 letters, digits and dashes.
	Name string
}

// A NATRule redirects connections for one destination.
type natRule struct {
	// Addr is the destination address. The unspecified address matches its whole
	// family.
	Addr netip.Addr
	Port uint16
	// To is the local port to redirect to.
	To uint16
}

// create replaces the table with an empty one.
func (t natTable) create() error {
	if err := t.remove(); err != nil {
		return err
	}
	return t.transact("create", func(c *nftables.Conn) error {
		for _, family := range families {
			table := c.AddTable(t.forFamily(family))
			chain := c.AddChain(&nftables.Chain{Name: chainName, Table: table})
			addHook(c, table, "prerouting", nftables.ChainHookPrerouting)
			addHook(c, table, "output", nftables.ChainHookOutput,
				&expr.Meta{Key: expr.MetaKeyOIF, Register: 1},
				&expr.Cmp{Op: expr.CmpOpEq, Register: 1, Data: binary.NativeEndian.AppendUint32(nil, loopbackIndex)},
				&expr.Meta{Key: expr.MetaKeyMARK, Register: 1},
				&expr.Cmp{Op: expr.CmpOpNeq, Register: 1, Data: binary.NativeEndian.AppendUint32(nil, ownMark)})
			if err := c.AddSet(leaseSet(table), nil); err != nil {
				return err
			}
			// Without a redirect rule the kernel would stop tracking connections and
			// break the redirected ones. This rule matches port 0, so it never fires.
			placeholder := natRule{Addr: netip.IPv4Unspecified(), To: 1}
			c.AddRule(&nftables.Rule{Table: table, Chain: chain, Exprs: placeholder.expressions()})
		}
		return nil
	})
}

// addHook passes the packets at hook that satisfy match to the redirect rules.
func addHook(c *nftables.Conn, table *nftables.Table, name string, hook *nftables.ChainHook, match ...expr.Any) {
	chain := c.AddChain(&nftables.Chain{
		Name: name, Table: table, Type: nftables.ChainTypeNAT, Hooknum: hook, Priority: nftables.ChainPriorityNATDest,
	})
	jump := &expr.Verdict{Kind: expr.VerdictJump, Chain: chainName}
	c.AddRule(&nftables.Rule{Table: table, Chain: chain, Exprs: append(match, jump)})
}

// clear deletes all rules. Redirected connections stay open.
func (t natTable) clear() error {
	var all []*nftables.Rule
	for _, family := range families {
		rules, err := t.rules(family)
		if err != nil {
			return err
		}
		all = slices.AppendSeq(all, maps.Values(rules))
	}
	return t.transact("clear", func(c *nftables.Conn) error {
		for _, rule := range all {
			if err := c.DelRule(rule); err != nil {
				return err
			}
		}
		return nil
	})
}

// remove deletes the table if it exists, which breaks redirected connections.
func (t natTable) remove() error {
	tables, err := listTables(t.NS)
	if err != nil {
		return err
	}
	return t.transact("remove", func(c *nftables.Conn) error {
		for _, table := range tables {
			if table.Name == t.Name {
				c.DelTable(table)
			}
		}
		return nil
	})
}

// addRule adds r unless its destination already has a rule.
func (t natTable) addRule(r natRule) error {
	rules, err := t.rules(familyOf(r.Addr))
	if err != nil {
		return err
	}
	if _, ok := rules[r.key()]; ok {
		return nil
	}
	return t.transact("add a rule to", func(c *nftables.Conn) error {
		table := t.forFamily(familyOf(r.Addr))
		c.AddRule(&nftables.Rule{
			Table: table, Chain: &nftables.Chain{Name: chainName, Table: table}, Exprs: r.expressions(),
			UserData: userdata.AppendString(nil, userdata.TypeComment, r.key().String()),
		})
		return nil
	})
}

// deleteRule deletes the rule for dst, if any.
func (t natTable) deleteRule(dst netip.AddrPort) error {
	rules, err := t.rules(familyOf(dst.Addr()))
	if err != nil {
		return err
	}
	rule, ok := rules[dst]
	if !ok {
		return nil
	}
	return t.transact("remove a rule from", func(c *nftables.Conn) error { return c.DelRule(rule) })
}

// destinations returns the redirected destinations.
func (t natTable) destinations() ([]netip.AddrPort, error) {
	var out []netip.AddrPort
	for _, family := range families {
		rules, err := t.rules(family)
		if err != nil {
			return nil, err
		}
		for dst := range rules {
			out = append(out, dst)
		}
	}
	return out, nil
}

// renewLease activates the rules for the next d.
func (t natTable) renewLease(d time.Duration) error {
	renew := func(exists bool) error {
		return t.transact("renew lease of", func(c *nftables.Conn) error {
			for _, family := range families {
				set := leaseSet(t.forFamily(family))
				if exists {
					// Adding an existing element does not reset its timeout.
					if err := c.SetDeleteElements(set, []nftables.SetElement{{Key: leaseKey}}); err != nil {
						return err
					}
				}
				if err := c.SetAddElements(set, []nftables.SetElement{{Key: leaseKey, Timeout: d}}); err != nil {
					return err
				}
			}
			return nil
		})
	}
	err := renew(true)
	if errors.Is(err, unix.ENOENT) { // expired or never added
		err = renew(false)
	}
	return err
}

// IsMissing reports whether err means that the kernel lacks nftables or a required
// chain or expression type.
func isMissing(err error) bool {
	for _, unknown := range []error{unix.EPROTONOSUPPORT, unix.EAFNOSUPPORT, unix.EOPNOTSUPP, unix.EINVAL, unix.ENOENT} {
		if errors.Is(err, unknown) {
			return true
		}
	}
	return false
}

// SweepNamespace is Sweep for one namespace.
func sweepNamespace(ns *netns.Handle, prefix string) (int, error) {
	tables, err := listTables(ns)
	if isMissing(err) {
		return 0, nil
	}
	if err != nil {
		return 0, err
	}
	swept := 0
	err = natTable{NS: ns, Name: prefix + "*"}.transact("sweep", func(c *nftables.Conn) error {
		for _, table := range tables {
			if strings.HasPrefix(table.Name, prefix) {
				c.DelTable(table)
				swept++
			}
		}
		return nil
	})
	return swept, err
}

func (t natTable) forFamily(family nftables.TableFamily) *nftables.Table {
	return &nftables.Table{Name: t.Name, Family: family}
}

func leaseSet(table *nftables.Table) *nftables.Set {
	// Without an ID, the library takes one from a global counter that has no lock.
	return &nftables.Set{Table: table, ID: 1, Name: leaseSetName, KeyType: nftables.TypeInetProto, HasTimeout: true}
}

// rules returns the rules of one family by destination.
func (t natTable) rules(family nftables.TableFamily) (out map[netip.AddrPort]*nftables.Rule, err error) {
	out = map[netip.AddrPort]*nftables.Rule{}
	err = t.withConn("read", func(c *nftables.Conn) error {
		table := t.forFamily(family)
		rules, err := c.GetRules(table, &nftables.Chain{Name: chainName, Table: table})
		for _, r := range rules {
			text, _ := userdata.GetString(r.UserData, userdata.TypeComment)
			if dst, err := netip.ParseAddrPort(text); err == nil {
				out[dst] = r
			}
		}
		return err
	})
	return out, err
}

// transact applies the changes queued by fn atomically.
func (t natTable) transact(op string, fn func(*nftables.Conn) error) error {
	return t.withConn(op, func(c *nftables.Conn) error {
		if err := fn(c); err != nil {
			return err
		}
		return c.Flush()
	})
}

// withConn calls fn with a netlink connection in the table's namespace.
func (t natTable) withConn(op string, fn func(*nftables.Conn) error) error {
	err := t.NS.WithFD(func(fd int) error {
		c, err := nftables.New(nftables.WithNetNSFd(fd))
		if err != nil {
			return err
		}
		return fn(c)
	})
	if err != nil {
		return fmt.Errorf("%s table %s: %w", op, t.Name, err)
	}
	return nil
}

func listTables(ns *netns.Handle) (tables []*nftables.Table, err error) {
	err = natTable{NS: ns, Name: "list"}.withConn("read", func(c *nftables.Conn) error {
		tables, err = c.ListTables()
		return err
	})
	return tables, err
}

func familyOf(a netip.Addr) nftables.TableFamily {
	if a.Is4() {
		return nftables.TableFamilyIPv4
	}
	return nftables.TableFamilyIPv6
}

func (r natRule) key() netip.AddrPort { return netip.AddrPortFrom(r.Addr, r.Port) }

// Offsets, sizes and flags in the TCP and IP headers.
const (
	tcpPort, tcpFlags        = 2, 13
	destination4, size4      = 16, 4
	destination6, size6      = 24, 16
	finSynRstAck        byte = 0x17
	syn                 byte = 0x02
)

// expressions compiles r to nftables expressions.
func (r natRule) expressions() []expr.Any {
	equal := func(data ...byte) expr.Any { return &expr.Cmp{Op: expr.CmpOpEq, Register: 1, Data: data} }
	header := func(base expr.PayloadBase, offset, size uint32) expr.Any {
		return &expr.Payload{DestRegister: 1, Base: base, Offset: offset, Len: size}
	}
	out := []expr.Any{
		&expr.Meta{Key: expr.MetaKeyL4PROTO, Register: 1},
		equal(unix.IPPROTO_TCP),
		header(expr.PayloadBaseTransportHeader, tcpPort, 2),
		equal(byte(r.Port>>8), byte(r.Port)),
		// Match only SYN: conntrack treats any packet of a connection that predates the
		// table as new.
		header(expr.PayloadBaseTransportHeader, tcpFlags, 1),
		&expr.Bitwise{SourceRegister: 1, DestRegister: 1, Len: 1, Mask: []byte{finSynRstAck}, Xor: []byte{0}},
		equal(syn),
	}
	if !r.Addr.IsUnspecified() {
		offset, size := uint32(destination4), uint32(size4)
		if r.Addr.Is6() {
			offset, size = destination6, size6
		}
		out = append(out, header(expr.PayloadBaseNetworkHeader, offset, size), equal(r.Addr.AsSlice()...))
	}
	return append(
		out,
		&expr.Meta{Key: expr.MetaKeyL4PROTO, Register: 1},
		&expr.Lookup{SourceRegister: 1, SetName: leaseSetName},
		&expr.Counter{},
		&expr.Immediate{Register: 1, Data: []byte{byte(r.To >> 8), byte(r.To)}},
		&expr.Redir{RegisterProtoMin: 1, RegisterProtoMax: 1},
	)
}
