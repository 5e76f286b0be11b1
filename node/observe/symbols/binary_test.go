//go:build linux

package symbols

import (
	"bytes"
	"os"
	"reflect"
	"runtime"
	"strings"
	"testing"

	_ "trivet/test/kit/strict"
)

func TestFindStringsAcrossPieces(t *testing.T) {
	for _, at := range []int{0, chunkSize - 9, chunkSize - 8, chunkSize - 1, chunkSize} {
		table := strings.Repeat("x", at) + "SSL_read\x00SSL_read_ex\x00"
		f := &elfFile{r: strings.NewReader(table)}
		got := f.findStrings(extent{size: uint64(len(table))}, []string{"SSL_read", "SSL_write"})
		if len(got) != 1 || got[uint32(at)] != "SSL_read" || f.err != nil {
			t.Errorf("a name at %d gives %v, %v", at, got, f.err)
		}
	}
	table := strings.Repeat("f\x00", 2*maxSpellings)
	f := &elfFile{r: strings.NewReader(table)}
	got := f.findStrings(extent{size: uint64(len(table))}, []string{"f"})
	if f.err == nil {
		t.Errorf("%d copies of a name are accepted", len(got))
	}
}

// TestDamagedGoTable overwrites each word of the table's header and first entries in turn.
func TestDamagedGoTable(t *testing.T) {
	data, err := os.ReadFile("/proc/self/exe")
	check(t, err)
	name := runtime.FuncForPC(reflect.ValueOf(TestDamagedGoTable).Pointer()).Name()
	find := func() (found []definition, f *elfFile) {
		f, err := openELF(bytes.NewReader(data))
		check(t, err)
		f.findGoFunctions([]string{name}, func(d definition) { found = append(found, d) })
		return found, f
	}
	found, f := find()
	if len(found) != 1 || found[0].size == 0 {
		t.Fatalf("found %+v, %v", found, f.err)
	}
	table, refused := openGoTable(f), 0
	for _, start := range []uint64{table.section.offset, table.funcs} {
		for at := start; at < start+72; at += 4 {
			saved := order.Uint32(data[at:])
			for _, word := range []uint32{1, 1<<32 - 1} {
				order.PutUint32(data[at:], word)
				if _, f := find(); f.err != nil {
					refused++
				}
			}
			order.PutUint32(data[at:], saved)
		}
	}
	if refused == 0 {
		t.Error("no damage was noticed")
	}
}
