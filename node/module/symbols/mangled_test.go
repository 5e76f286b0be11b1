//go:build linux

package symbols

import (
	"strconv"
	"strings"
	"testing"
)

// A uprobe must accept the name that a stack shows.
func TestFindDemangledNames(t *testing.T) {
	symbols := []string{
		"_ZN4shop5parseEi", "_Z5parsei", "_ZL4scani", "_Z5parseB5cxx11v", "_ZN4shop9GET_totalIiEEvT_", "_Znwm", "_ZN4shop4CartD2Ev", "_ZN4shop4CartplERKS0_", "_ZNSaIcEC1Ev", "_ZN4shop4nameB5cxx11Ev",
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

func TestTemplateParameters(t *testing.T) {
	doubling := "_ZZ1fIiEv1aIT_E"
	for i := range 27 {
		previous := "S" + strings.ToUpper(strconv.FormatInt(int64(2+i), 36)) + "_"
		doubling += "S0_I" + previous + previous + "E"
	}
	for _, c := range []struct{ symbol, want string }{
		{"_ZN4shop12GET_T0_IOCTLIiEEvT_", "shop::GET_T0_IOCTL"},
		{"_ZZ4mainENKUlT_T0_E_clIiiEEDaS_S0_", "main::{lambda(auto, auto)#1}::operator()"},
		// Each repetition would double the demangler's memory, or its time.
		{doubling + "E4Read", "f()::Read"},
		{"_ZN1a" + strings.Repeat("cvT_IN1a", 60) + "4Read", ""},
	} {
		got := demangleName(c.symbol)
		if overdueNames.Load() > 0 {
			t.Fatalf("the demangler is still busy with %s", c.symbol)
		}
		if c.want != "" && got != c.want {
			t.Errorf("demangleName(%s) = %q, want %q", c.symbol, got, c.want)
		}
	}
}

// The module requests searches every program of every pod, as root.
func TestSearchForCAndGoNamesDemanglesNothing(t *testing.T) {
	s := mangledSearch{f: new(elfFile)}
	for _, name := range []string{"SSL_read", "crypto/tls.(*Conn).Read"} {
		s.find([]byte("\x00_ZN8SSL_read4ReadEv\x00"), name, func(int) { t.Errorf("found %s", name) })
	}
	if s.demangled != 0 {
		t.Errorf("%d bytes were demangled", s.demangled)
	}
}
