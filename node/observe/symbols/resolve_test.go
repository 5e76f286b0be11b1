//go:build linux

package symbols

import (
	"errors"
	"os"
	"strings"
	"testing"

	"golang.org/x/time/rate"
)

func TestNames(t *testing.T) {
	for symbol, want := range map[string]string{
		"_ZNSt6vectorIiSaIiEE9push_backERKi":       "std::vector::push_back",
		"_ZN4core3fmt5write17h0123456789abcdefE":   "core::fmt::write",
		"_RNvNtCs1234_7mycrate3foo3bar":            "mycrate::foo::bar",
		"_Znot mangled":                            "_Znot mangled",
		"main.f[go.shape.struct { a int; b int }]": "main.f[go.shape.struct { a int, b int }]",
		strings.Repeat("x", maxSymbol):             strings.Repeat("x", maxName-len("…")) + "…",
	} {
		if got := cleanName(demangleName(symbol)); got != want {
			t.Errorf("name of %s = %q, want %q", symbol, got, want)
		}
	}
}

func TestHugeSymbolTable(t *testing.T) {
	zeros, err := os.Open("/dev/zero")
	check(t, err)
	defer zeros.Close()
	exhausted := rate.NewLimiter(0, 0)
	for size, want := range map[uint64]error{1 << 20: nil, 1 << 26: errLargeTable, 1 << 63: errLargeTable} {
		f := &elfFile{r: zeros, word: 8, sections: map[string]extent{".symtab": {size: size}}}
		if err := f.scanSymbols([]*query{{}}, exhausted); !errors.Is(err, want) {
			t.Errorf("scanning %d bytes: %v, want %v", size, err, want)
		}
	}
}
