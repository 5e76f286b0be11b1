//go:build linux

package symbols

import (
	"strconv"
	"strings"
	"testing"
)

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
		if c.want != "" && got != c.want {
			t.Errorf("demangleName(%s) = %q, want %q", c.symbol, got, c.want)
		}
	}
}
