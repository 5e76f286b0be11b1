package sink

import (
	"bytes"
	"encoding/hex"
	"unicode/utf8"
)

// AppendText appends text as valid UTF-8 without NUL. Other bytes become \xNN.
func AppendText(dst, text []byte) []byte {
	if utf8.Valid(text) && bytes.IndexByte(text, 0) < 0 {
		return append(dst, text...)
	}
	for len(text) > 0 {
		r, size := utf8.DecodeRune(text)
		invalid := r == utf8.RuneError && size == 1
		if r == 0 || invalid {
			dst = hex.AppendEncode(append(dst, `\x`...), text[:1])
		} else {
			dst = append(dst, text[:size]...)
		}
		text = text[size:]
	}
	return dst
}
