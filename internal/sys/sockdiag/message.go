//go:build linux

package sockdiag

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"
	"time"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// Sizes and offsets from linux/inet_diag.h.
const (
	// idSize is the size of inet_diag_sockid.
	idSize = 48
	// diagMsgSize is the size of inet_diag_msg, without attributes.
	diagMsgSize = 4 + idSize + 20
	// queueOffset locates idiag_rqueue, which idiag_wqueue follows, and inodeOffset idiag_inode.
	queueOffset = 4 + idSize + 4
	inodeOffset = 4 + idSize + 16
	// segmentsOffset locates tcpi_data_segs_in, which tcpi_data_segs_out follows, in tcp_info.
	segmentsOffset = 152
	// lastSentOffset and lastReceivedOffset locate tcpi_last_data_sent and tcpi_last_data_recv.
	lastSentOffset, lastReceivedOffset = 44, 52
)

// The fields transparent and bind_address_no_port in the first and second byte of inet_diag_sockopt, on a little-endian machine.
const transparentBit, noPortBit = 1 << 5, 1 << 0

// maxSockets limits the replies to one request.
const maxSockets = 32 << 10

var errTooManySockets = fmt.Errorf("the pod has more than %d such sockets", maxSockets)

// sockID is an encoded inet_diag_sockid.
type sockID [idSize]byte

// idOf identifies a socket by its addresses.
func idOf(local, remote netip.AddrPort) (out sockID) {
	binary.BigEndian.PutUint16(out[0:], local.Port())
	binary.BigEndian.PutUint16(out[2:], remote.Port())
	copy(out[4:20], local.Addr().AsSlice())
	copy(out[20:36], remote.Addr().AsSlice())
	for i := 40; i < idSize; i++ {
		out[i] = 0xff // INET_DIAG_NOCOOKIE
	}
	return out
}

// addresses is the inverse of idOf.
func (i sockID) addresses(family byte) (local, remote netip.AddrPort) {
	read := func(b []byte) netip.Addr {
		if family == unix.AF_INET {
			return netip.AddrFrom4([4]byte(b))
		}
		return netip.AddrFrom16([16]byte(b)).Unmap()
	}
	return netip.AddrPortFrom(read(i[4:20:20]), binary.BigEndian.Uint16(i[0:])),
		netip.AddrPortFrom(read(i[20:36:36]), binary.BigEndian.Uint16(i[2:]))
}

// request is inet_diag_req_v2.
type request struct {
	family byte
	// extensions selects optional attributes.
	extensions byte
	states     uint32
	id         sockID
}

// Len implements nl.NetlinkRequestData.
func (r request) Len() int { return 8 + idSize }

// Serialize implements nl.NetlinkRequestData.
func (r request) Serialize() []byte {
	b := make([]byte, 8, 8+idSize)
	b[0], b[1], b[2] = r.family, unix.IPPROTO_TCP, r.extensions
	binary.NativeEndian.PutUint32(b[4:], r.states)
	return append(b, r.id[:]...)
}

// send executes the request in the calling thread's namespace.
func (r request) send(kind, flags int) ([][]byte, error) {
	req := nl.NewNetlinkRequest(kind, flags)
	req.AddData(r)
	var replies [][]byte
	err := req.ExecuteIter(unix.NETLINK_SOCK_DIAG, 0, func(reply []byte) bool {
		replies = append(replies, reply)
		return len(replies) <= maxSockets
	})
	if len(replies) > maxSockets {
		return nil, errTooManySockets
	}
	// An interrupted dump only misses or repeats sockets that changed meanwhile.
	if errors.Is(err, netlink.ErrDumpInterrupted) {
		err = nil
	}
	return replies, err
}

// parseSocket decodes an inet_diag_msg and its attributes.
func parseSocket(b []byte) (Socket, error) {
	if len(b) < diagMsgSize {
		return Socket{}, fmt.Errorf("inet_diag_msg has %d bytes, want at least %d", len(b), diagMsgSize)
	}
	s := Socket{family: b[0], id: sockID(b[4 : 4+idSize])}
	s.Local, s.Remote = s.id.addresses(s.family)
	s.Queued = binary.NativeEndian.Uint32(b[queueOffset:])
	s.Backlog = binary.NativeEndian.Uint32(b[queueOffset+4:])
	s.Inode = binary.NativeEndian.Uint32(b[inodeOffset:])
	s.Cookie = uint64(binary.NativeEndian.Uint32(s.id[44:]))<<32 | uint64(binary.NativeEndian.Uint32(s.id[40:]))
	attrs, err := nl.ParseRouteAttr(b[diagMsgSize:])
	if err != nil {
		return Socket{}, fmt.Errorf("parse inet_diag attributes: %w", err)
	}
	for _, a := range attrs {
		if a.Attr.Type == netlink.INET_DIAG_SKV6ONLY && len(a.Value) > 0 {
			s.DualStack = a.Value[0] == 0
		}
		if a.Attr.Type == netlink.INET_DIAG_INFO && len(a.Value) >= segmentsOffset+8 {
			s.SegmentsIn = binary.NativeEndian.Uint32(a.Value[segmentsOffset:])
			s.SegmentsOut = binary.NativeEndian.Uint32(a.Value[segmentsOffset+4:])
			s.SinceInput = time.Duration(binary.NativeEndian.Uint32(a.Value[lastReceivedOffset:])) * time.Millisecond
			s.SinceOutput = time.Duration(binary.NativeEndian.Uint32(a.Value[lastSentOffset:])) * time.Millisecond
		}
		if a.Attr.Type == netlink.INET_DIAG_SOCKOPT && len(a.Value) > 1 {
			s.Transparent, s.BindsNoPort = a.Value[0]&transparentBit != 0, a.Value[1]&noPortBit != 0
		}
	}
	return s, nil
}
