//go:build linux

package sklookup

import (
	"bytes"
	"testing"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/btf"
	"github.com/google/go-cmp/cmp"

	"trivet/node/traffic/steal"
)

// member describes a field of a C struct.
type member struct {
	Name         string
	Offset, Size int
}

func members(t *testing.T, typ btf.Type) (list []member, size int) {
	t.Helper()
	s, ok := btf.As[*btf.Struct](typ)
	if !ok {
		t.Fatalf("%v is not a struct", typ)
	}
	for _, m := range s.Members {
		n, err := btf.Sizeof(m.Type)
		if err != nil {
			t.Fatal(err)
		}
		list = append(list, member{m.Name, int(m.Offset.Bytes()), n})
	}
	return list, int(s.Size)
}

func TestLayoutsMatchC(t *testing.T) {
	spec, err := ebpf.LoadCollectionSpecFromReader(bytes.NewReader(object))
	if err != nil {
		t.Fatal(err)
	}
	key, size := members(t, spec.Maps["trivet_ports"].Key)
	want := []member{{"addr", 0, 16}, {"port", 16, 2}, {"family", 18, 1}, {"protocol", 19, 1}}
	if diff := cmp.Diff(want, key); diff != "" || size != keySize {
		t.Errorf("key of %d bytes, want %d (-want +got)\n%s", size, keySize, diff)
	}
	if n := spec.Maps["trivet_ports"].MaxEntries; n != steal.MaxKeys {
		t.Errorf("MaxEntries = %d, want %d", n, steal.MaxKeys)
	}
	const statsSize = 6 * 8 // of stealtest.Stats
	stats, size := members(t, spec.Maps["trivet_stats"].Value)
	want = []member{
		{"stolen", 0, 8},
		{"exempt", 8, 8},
		{"stale", 16, 8},
		{"no_listener", 24, 8},
		{"assign_error", 32, 8},
		{"not_armed", 40, 8},
	}
	if diff := cmp.Diff(want, stats); diff != "" || size != statsSize {
		t.Errorf("stats of %d bytes, want %d (-want +got)\n%s", size, statsSize, diff)
	}
	var stale uint64
	if err := spec.Variables[staleVariable].Get(&stale); err != nil || stale != uint64(steal.DefaultStaleAfter) {
		t.Errorf("built-in staleness %d (%v), want %v", stale, err, steal.DefaultStaleAfter)
	}
}
