//go:build linux

package sockdiag

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"trivet/internal/sys/netns"
)

// TranslatePort returns the port at which a TCP connection to server has arrived, after any NAT in
// ns. It fails if ns does not track the connection, as it does for some seconds after its end.
func TranslatePort(ns *netns.Handle, caller, server netip.AddrPort) (port uint16, err error) {
	source, destination := nl.CTA_IP_V6_SRC, nl.CTA_IP_V6_DST
	if server.Addr().Is4() {
		source, destination = nl.CTA_IP_V4_SRC, nl.CTA_IP_V4_DST
	}
	tuple := nl.NewRtAttr(unix.NLA_F_NESTED|nl.CTA_TUPLE_ORIG, nil)
	ip := tuple.AddRtAttr(unix.NLA_F_NESTED|nl.CTA_TUPLE_IP, nil)
	ip.AddRtAttr(source, caller.Addr().AsSlice())
	ip.AddRtAttr(destination, server.Addr().AsSlice())
	tcp := tuple.AddRtAttr(unix.NLA_F_NESTED|nl.CTA_TUPLE_PROTO, nil)
	tcp.AddRtAttr(nl.CTA_PROTO_NUM, []byte{unix.IPPROTO_TCP})
	tcp.AddRtAttr(nl.CTA_PROTO_SRC_PORT, nl.BEUint16Attr(caller.Port()))
	tcp.AddRtAttr(nl.CTA_PROTO_DST_PORT, nl.BEUint16Attr(server.Port()))
	req := nl.NewNetlinkRequest(unix.NFNL_SUBSYS_CTNETLINK<<8|nl.IPCTNL_MSG_CT_GET, unix.NLM_F_ACK)
	req.AddData(&nl.Nfgenmsg{NfgenFamily: family(server.Addr()), Version: nl.NFNETLINK_V0})
	req.AddData(tuple)

	var replies [][]byte
	err = ns.Do(func() (err error) {
		replies, err = req.Execute(unix.NETLINK_NETFILTER, 0)
		return err
	})
	if err != nil {
		return 0, fmt.Errorf("look up connection from %v: %w", caller, err)
	}
	if len(replies) > 0 && len(replies[0]) > nl.SizeofNfgenmsg {
		value := findAttribute(replies[0][nl.SizeofNfgenmsg:], nl.CTA_TUPLE_REPLY, nl.CTA_TUPLE_PROTO, nl.CTA_PROTO_SRC_PORT)
		if len(value) == 2 {
			return binary.BigEndian.Uint16(value), nil
		}
	}
	return 0, errors.New("the tracked connection has no port")
}

// findAttribute returns the value at a path of nested attributes, or nil.
func findAttribute(b []byte, path ...uint16) []byte {
	if len(path) == 0 {
		return b
	}
	attrs, _ := nl.ParseRouteAttr(b) // it returns none if they are malformed
	for _, a := range attrs {
		if a.Attr.Type&nl.NLA_TYPE_MASK == path[0] {
			return findAttribute(a.Value, path[1:]...)
		}
	}
	return nil
}
