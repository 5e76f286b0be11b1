package tunnel

import (
	"encoding/hex"
	"net/netip"
	"strings"
	"testing"
)

func mustConnID(p Protocol, src, dst string) ConnID {
	id, err := NewConnID(p, netip.MustParseAddrPort(src), netip.MustParseAddrPort(dst))
	if err != nil {
		panic(err)
	}
	return id
}

func TestConnID(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		p        Protocol
		src, dst string
		size     int
		want     string
	}{
		{TCP, "10.0.0.5:40000", "127.0.0.1:8080", 13, "tcp 10.0.0.5:40000 -> 127.0.0.1:8080"},
		{UDP, "10.0.0.5:1", "10.0.0.6:65535", 13, "udp 10.0.0.5:1 -> 10.0.0.6:65535"},
		{TCP, "[fd00::5]:1", "[fd00::6]:2", 37, "tcp [fd00::5]:1 -> [fd00::6]:2"},
		{TCP, "10.0.0.5:1", "[fd00::6]:2", 37, "tcp 10.0.0.5:1 -> [fd00::6]:2"},
		{TCP, "[fd00::6]:2", "10.0.0.5:1", 37, "tcp [fd00::6]:2 -> 10.0.0.5:1"},
		{TCP, "[::ffff:10.0.0.5]:1", "10.0.0.6:2", 13, "tcp 10.0.0.5:1 -> 10.0.0.6:2"},
		{TCP, "[fe80::1%eth0]:1", "[fe80::2]:2", 37, "tcp [fe80::1]:1 -> [fe80::2]:2"},
	} {
		id := mustConnID(c.p, c.src, c.dst)
		if len(id) != c.size || id.String() != c.want || id.Protocol() != c.p || id.Validate() != nil {
			t.Errorf("%d bytes, %q, want %d, %q", len(id), id, c.size, c.want)
		}
		if parsed, err := ParseConnID(id.Bytes()); err != nil || parsed != id {
			t.Errorf("ParseConnID(%q) = %q, %v", id, parsed, err)
		}
	}
	if got := mustConnID(TCP, "10.0.0.5:1", "[fd00::6]:2").Bytes(); hex.EncodeToString(got) !=
		"00000000000000000000ffff0a000005"+"0001"+"fd000000000000000000000000000006"+"0002"+"06" {
		t.Errorf("mixed families: % x", got)
	}
	for _, bad := range []ConnID{"", "x", ConnID(make([]byte, 12)), ConnID(make([]byte, 13)), ConnID(make([]byte, 38))} {
		if bad.Validate() == nil {
			t.Errorf("Validate() accepted %x", string(bad))
		}
		if s := bad.String(); !strings.HasPrefix(s, "invalid") {
			t.Errorf("%x is %q", string(bad), s)
		}
		if len(bad) != 13 && (bad.Source().IsValid() || bad.Destination().IsValid()) {
			t.Errorf("%x has addresses", string(bad))
		}
		if _, err := ParseConnID([]byte(bad)); err == nil {
			t.Errorf("ParseConnID() accepted %x", string(bad))
		}
	}
	if _, err := NewConnID(TCP, netip.AddrPort{}, netip.MustParseAddrPort("1.1.1.1:1")); err == nil {
		t.Error("NewConnID() accepted an empty source")
	}
	if _, err := NewConnID(1, netip.MustParseAddrPort("1.1.1.1:1"), netip.MustParseAddrPort("1.1.1.1:1")); err == nil {
		t.Error("NewConnID() accepted ICMP")
	}
}
