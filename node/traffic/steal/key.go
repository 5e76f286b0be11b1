//go:build linux

package steal

import (
	"errors"
	"fmt"
	"net/netip"

	"golang.org/x/sys/unix"
)

// MaxKeys limits the armed keys of a backend. It matches MAX_KEYS in the sk_lookup
// program.
const MaxKeys = 256

// Protocol is an IP protocol number.
type Protocol uint8

// Supported protocols.
const (
	TCP Protocol = unix.IPPROTO_TCP
	UDP Protocol = unix.IPPROTO_UDP
)

// String returns "tcp", "udp", or the number.
func (p Protocol) String() string {
	switch p {
	case TCP:
		return "tcp"
	case UDP:
		return "udp"
	}
	return fmt.Sprintf("protocol %d", uint8(p))
}

// A Key selects traffic to steal by destination.
type Key struct {
	// Addr is a local address of the pod, or 0.0.0.0 or :: for all addresses of that
	// family. Mapped IPv4 addresses are unmapped and zones are ignored.
	Addr netip.Addr
	// Port must not be zero.
	Port uint16
	// Protocol is TCP or UDP; zero means TCP.
	Protocol Protocol
}

// TCPKey returns the key for TCP connections to addr.
func TCPKey(addr netip.AddrPort) Key {
	return Key{Addr: addr.Addr(), Port: addr.Port(), Protocol: TCP}
}

// AnyAddress returns the IPv4 and IPv6 wildcard keys for a TCP port.
func AnyAddress(port uint16) [2]Key {
	return [2]Key{
		{Addr: netip.IPv4Unspecified(), Port: port, Protocol: TCP},
		{Addr: netip.IPv6Unspecified(), Port: port, Protocol: TCP},
	}
}

// String returns the key as in "tcp 10.0.0.7:80" or "tcp [::]:80".
func (k Key) String() string {
	if k.Protocol == 0 {
		k.Protocol = TCP
	}
	return k.Protocol.String() + " " + netip.AddrPortFrom(k.Addr, k.Port).String()
}

// Canonical validates k and normalizes it, so that equivalent keys compare equal.
func (k Key) Canonical() (Key, error) {
	if k.Protocol == 0 {
		k.Protocol = TCP
	}
	k.Addr = k.Addr.Unmap().WithZone("")
	switch {
	case !k.Addr.IsValid():
		return Key{}, errors.New("key has no address")
	case k.Port == 0:
		return Key{}, fmt.Errorf("key %v has no port", k)
	case k.Protocol != TCP && k.Protocol != UDP:
		return Key{}, fmt.Errorf("key %v: only TCP and UDP can be stolen", k)
	}
	return k, nil
}

// Wildcard returns the wildcard key that covers k.
func (k Key) Wildcard() Key {
	is4 := k.Addr.Unmap().Is4()
	k.Addr = netip.IPv6Unspecified()
	if is4 {
		k.Addr = netip.IPv4Unspecified()
	}
	return k
}
