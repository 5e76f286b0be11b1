package symbols

import (
	"strings"
	"testing"
)

// A uprobe must accept the name that a stack shows.
func TestFindDemangledNames(t *testing.T) {
	symbols := []string{
		"_ZN4shop5parseEi", "_Z5parsei", "_Znwm", "_ZN4shop4CartD2Ev", "_ZN4shop4CartplERKS0_", "_ZNSaIcEC1Ev", "_ZN4shop4nameB5cxx11Ev",
		"_ZZ4mainENKUliE_clEi", "_ZN4shop5totalIiEET_S1_.constprop.0", "_ZThn8_N4shop4Cart3addEv",
		"_ZN4shop5price17h0123456789abcdefE", "_ZN3std2rt10lang_start28_$u7b$$u7b$closure$u7d$$u7d$17h0123456789abcdefE",
		"_ZN47_$LT$shop..Cart$u20$as$u20$core..fmt..Debug$GT$3fmt17h0123456789abcdefE", "_RNvCs15kBYyAo9fc_7mycrate7example", "_RNCNvCsgStHSCytQ6I_7mycrate4main0B3_",
	}
	table := "\x00_ZN4shop5parseEi.cold\x00_ZN4shop5parseEi.part.0\x00" + strings.Join(symbols, "\x00") + "\x00"
	for _, symbol := range symbols {
		f, name := &elfFile{r: strings.NewReader(table)}, cleanName(demangleName(symbol))
		got := f.findStrings(extent{size: uint64(len(table))}, []string{name})
		if at := strings.Index(table, "\x00"+symbol+"\x00") + 1; name == symbol || len(got) != 1 || got[uint32(at)] != name {
			t.Errorf("%q gives %v, want only %s at %d", name, got, symbol, at)
		}
	}
}
