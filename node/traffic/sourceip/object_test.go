//go:build linux

package sourceip

import (
	"bytes"
	"testing"
	"unsafe"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/btf"

	_ "trivet/test/kit/strict"
)

func TestLayoutsMatchC(t *testing.T) {
	spec, err := ebpf.LoadCollectionSpecFromReader(bytes.NewReader(object))
	if err != nil {
		t.Fatal(err)
	}
	m := spec.Maps["trivet_sources"]
	var c connection
	checkOffsets(t, m.Key, unsafe.Sizeof(c), map[string]uintptr{
		"netns": unsafe.Offsetof(c.Netns), "peer": unsafe.Offsetof(c.Peer), "local": unsafe.Offsetof(c.Local), "peer_port": unsafe.Offsetof(c.PeerPort),
		"local_port": unsafe.Offsetof(c.LocalPort), "family": unsafe.Offsetof(c.Family),
	})
	var s sourceEntry
	checkOffsets(t, m.Value, unsafe.Sizeof(s), map[string]uintptr{"addr": unsafe.Offsetof(s.Addr), "port": unsafe.Offsetof(s.Port)})
}

func checkOffsets(t *testing.T, typ btf.Type, size uintptr, want map[string]uintptr) {
	t.Helper()
	s, ok := btf.As[*btf.Struct](typ)
	if !ok {
		t.Fatalf("%v is not a struct", typ)
	}
	if uintptr(s.Size) != size || len(s.Members) != len(want) {
		t.Errorf("%v has %d bytes and %d members, want %d and %d", s, s.Size, len(s.Members), size, len(want))
	}
	for _, m := range s.Members {
		if at, ok := want[m.Name]; !ok || uintptr(m.Offset.Bytes()) != at {
			t.Errorf("%s.%s is at %d, want %d", s.Name, m.Name, m.Offset.Bytes(), at)
		}
	}
}
