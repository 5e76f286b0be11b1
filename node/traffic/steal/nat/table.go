package nat

import (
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

	"trivet/internal/netns"
)

// Names within a table.
const (
	chainName = "steal"
	aliveName = "alive"
)

// aliveKey is the one element that the set can have: rules look for the protocol.
var aliveKey = []byte{unix.IPPROTO_TCP}

// families have a table each: one for both would need Linux 5.2.
var families = []nftables.TableFamily{nftables.TableFamilyIPv4, nftables.TableFamilyIPv6}

// Table is a set of rules in a network namespace.
type Table struct {
	// NS has to stay open for as long as the Table is used.
	NS *netns.Handle
	// Name is the table's in the kernel, at most 31 letters, digits and dashes.
	Name string
}

// Rule redirects connections to one address and port.
type Rule struct {
	// Addr is the address that visitors dial; the unspecified one stands for all of
	// its family.
	Addr netip.Addr
	Port uint16
	// To is the port that gets the connections.
	To uint16
}

// Create makes the table anew, with nothing to redirect.
func (t Table) Create() error {
	if err := t.Remove(); err != nil {
		return err
	}
	return t.change("make", func(c *nftables.Conn) error {
		for _, family := range families {
			table := c.AddTable(t.of(family))
			chain := c.AddChain(&nftables.Chain{
				Name: chainName, Table: table, Type: nftables.ChainTypeNAT,
				Hooknum: nftables.ChainHookPrerouting, Priority: nftables.ChainPriorityNATDest,
			})
			if err := c.AddSet(aliveIn(table), nil); err != nil {
				return err
			}
			// Without any rule that redirects the kernel would track connections no
			// longer, and those that were redirected would break. Nobody has port 0.
			none := Rule{Addr: netip.IPv4Unspecified(), To: 1}
			c.AddRule(&nftables.Rule{Table: table, Chain: chain, Exprs: none.expressions()})
		}
		return nil
	})
}

// Clear has the table redirect nothing any more. Connections that were redirected go on.
func (t Table) Clear() error {
	var all []*nftables.Rule
	for _, family := range families {
		rules, err := t.rules(family)
		if err != nil {
			return err
		}
		all = slices.AppendSeq(all, maps.Values(rules))
	}
	return t.change("clear", func(c *nftables.Conn) error {
		for _, rule := range all {
			if err := c.DelRule(rule); err != nil {
				return err
			}
		}
		return nil
	})
}

// Remove removes the table, if it is there. Connections that it has redirected break.
func (t Table) Remove() error {
	tables, err := list(t.NS)
	if err != nil {
		return err
	}
	return t.change("remove", func(c *nftables.Conn) error {
		for _, table := range tables {
			if table.Name == t.Name {
				c.DelTable(table)
			}
		}
		return nil
	})
}

// Add adds a rule; one for the same address and port that is there stays.
func (t Table) Add(r Rule) error {
	rules, err := t.rules(familyOf(r.Addr))
	if err != nil {
		return err
	}
	if _, ok := rules[r.key()]; ok {
		return nil
	}
	return t.change("add a rule to", func(c *nftables.Conn) error {
		table := t.of(familyOf(r.Addr))
		c.AddRule(&nftables.Rule{
			Table: table, Chain: &nftables.Chain{Name: chainName, Table: table}, Exprs: r.expressions(),
			UserData: userdata.AppendString(nil, userdata.TypeComment, r.key().String()),
		})
		return nil
	})
}

// Delete removes the rule for an address and port, if there is one.
func (t Table) Delete(at netip.AddrPort) error {
	rules, err := t.rules(familyOf(at.Addr()))
	if err != nil {
		return err
	}
	rule, ok := rules[at]
	if !ok {
		return nil
	}
	return t.change("remove a rule from", func(c *nftables.Conn) error { return c.DelRule(rule) })
}

// Rules returns the addresses and ports that are redirected.
func (t Table) Rules() ([]netip.AddrPort, error) {
	var out []netip.AddrPort
	for _, family := range families {
		rules, err := t.rules(family)
		if err != nil {
			return nil, err
		}
		for at := range rules {
			out = append(out, at)
		}
	}
	return out, nil
}

// Keep has the rules redirect from now on, and for d if it is not called again.
func (t Table) Keep(d time.Duration) error {
	keep := func(again bool) error {
		return t.change("keep", func(c *nftables.Conn) error {
			for _, family := range families {
				set := aliveIn(t.of(family))
				if again {
					// One that is there keeps its time: it has to go first.
					if err := c.SetDeleteElements(set, []nftables.SetElement{{Key: aliveKey}}); err != nil {
						return err
					}
				}
				if err := c.SetAddElements(set, []nftables.SetElement{{Key: aliveKey, Timeout: d}}); err != nil {
					return err
				}
			}
			return nil
		})
	}
	err := keep(true)
	if errors.Is(err, unix.ENOENT) { // it has gone by itself, or there was none
		err = keep(false)
	}
	return err
}

// IsMissing tells whether the kernel lacks nftables, or a part of it that tables need:
// to it that is an unknown protocol, subsystem, or kind of chain or expression.
func IsMissing(err error) bool {
	for _, unknown := range []error{unix.EPROTONOSUPPORT, unix.EAFNOSUPPORT, unix.EOPNOTSUPP, unix.EINVAL, unix.ENOENT} {
		if errors.Is(err, unknown) {
			return true
		}
	}
	return false
}

// Sweep removes the tables of a namespace whose names begin with prefix, and
// returns how many there were.
func Sweep(ns *netns.Handle, prefix string) (int, error) {
	tables, err := list(ns)
	if IsMissing(err) {
		return 0, nil
	}
	if err != nil {
		return 0, err
	}
	swept := 0
	err = Table{NS: ns, Name: prefix + "*"}.change("sweep", func(c *nftables.Conn) error {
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

func (t Table) of(family nftables.TableFamily) *nftables.Table {
	return &nftables.Table{Name: t.Name, Family: family}
}

func aliveIn(table *nftables.Table) *nftables.Set {
	return &nftables.Set{Table: table, Name: aliveName, KeyType: nftables.TypeInetProto, HasTimeout: true}
}

// rules returns the rules of one family by what they redirect.
func (t Table) rules(family nftables.TableFamily) (out map[netip.AddrPort]*nftables.Rule, err error) {
	out = map[netip.AddrPort]*nftables.Rule{}
	err = t.with("read", func(c *nftables.Conn) error {
		table := t.of(family)
		rules, err := c.GetRules(table, &nftables.Chain{Name: chainName, Table: table})
		for _, r := range rules {
			text, _ := userdata.GetString(r.UserData, userdata.TypeComment)
			if at, err := netip.ParseAddrPort(text); err == nil {
				out[at] = r
			}
		}
		return err
	})
	return out, err
}

// change sends what fn asks for, all of it or nothing.
func (t Table) change(what string, fn func(*nftables.Conn) error) error {
	return t.with(what, func(c *nftables.Conn) error {
		if err := fn(c); err != nil {
			return err
		}
		return c.Flush()
	})
}

// with calls fn with a connection to the kernel.
func (t Table) with(what string, fn func(*nftables.Conn) error) error {
	err := t.NS.WithFD(func(fd int) error {
		c, err := nftables.New(nftables.WithNetNSFd(fd))
		if err != nil {
			return err
		}
		return fn(c)
	})
	if err != nil {
		return fmt.Errorf("%s table %s: %w", what, t.Name, err)
	}
	return nil
}

func list(ns *netns.Handle) (tables []*nftables.Table, err error) {
	err = Table{NS: ns, Name: "list"}.with("read the names of", func(c *nftables.Conn) error {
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

func (r Rule) key() netip.AddrPort { return netip.AddrPortFrom(r.Addr, r.Port) }

// Places in the headers.
const (
	tcpPort, tcpFlags        = 2, 13
	destination4, size4      = 16, 4
	destination6, size6      = 24, 16
	finSynRstAck        byte = 0x17
	syn                 byte = 0x02
)

// expressions are the rule as the kernel's machine has it.
func (r Rule) expressions() []expr.Any {
	equal := func(data ...byte) expr.Any { return &expr.Cmp{Op: expr.CmpOpEq, Register: 1, Data: data} }
	header := func(base expr.PayloadBase, at, size uint32) expr.Any {
		return &expr.Payload{DestRegister: 1, Base: base, Offset: at, Len: size}
	}
	out := []expr.Any{
		&expr.Meta{Key: expr.MetaKeyL4PROTO, Register: 1},
		equal(unix.IPPROTO_TCP),
		header(expr.PayloadBaseTransportHeader, tcpPort, 2),
		equal(byte(r.Port>>8), byte(r.Port)),
		// The first packet alone: of connections older than the table the kernel
		// takes any packet for the first.
		header(expr.PayloadBaseTransportHeader, tcpFlags, 1),
		&expr.Bitwise{SourceRegister: 1, DestRegister: 1, Len: 1, Mask: []byte{finSynRstAck}, Xor: []byte{0}},
		equal(syn),
	}
	if !r.Addr.IsUnspecified() {
		at, size := uint32(destination4), uint32(size4)
		if r.Addr.Is6() {
			at, size = destination6, size6
		}
		out = append(out, header(expr.PayloadBaseNetworkHeader, at, size), equal(r.Addr.AsSlice()...))
	}
	return append(
		out,
		&expr.Meta{Key: expr.MetaKeyL4PROTO, Register: 1},
		&expr.Lookup{SourceRegister: 1, SetName: aliveName},
		&expr.Counter{},
		&expr.Immediate{Register: 1, Data: []byte{byte(r.To >> 8), byte(r.To)}},
		&expr.Redir{RegisterProtoMin: 1, RegisterProtoMax: 1},
	)
}
