package symbols

import (
	"bytes"
	"regexp"
	"slices"
	"strings"
)

// maxDemangled limits the symbols of a table that a search demangles, at some microseconds each.
const maxDemangled = 200_000

var (
	// notSpelled matches the parts of a name that mangling encodes: operators, and braces such
	// as those of {lambda()#1} and {closure#0}.
	notSpelled = regexp.MustCompile(`\boperator\b.*|\{.*?\}+|\(anonymous namespace\)`)
	nameWord   = regexp.MustCompile(`[A-Za-z_]\w*`)
	// abbreviated lists the words that the Itanium C++ ABI replaces with two letters.
	abbreviated = []string{"std", "allocator", "string", "istream", "ostream", "iostream", "basic_string", "basic_istream", "basic_ostream", "basic_iostream"}
)

// findSpelledWord returns a word that every symbol of a demangled name contains, or "".
func findSpelledWord(name string) string {
	for _, word := range slices.Backward(nameWord.FindAllString(notSpelled.ReplaceAllString(name, " "), -1)) {
		if !slices.Contains(abbreviated, word) {
			return word
		}
	}
	return ""
}

// IsFragment reports whether a symbol names code that the compiler has moved out of a function.
// It demangles like that function, but no call of the function starts there.
func IsFragment(symbol string) bool {
	return strings.Contains(symbol, ".cold") || strings.Contains(symbol, ".part.")
}

// A mangledSearch finds the C++ and Rust symbols that a stack shows under a given name.
type mangledSearch struct {
	f         *elfFile
	demangled int
}

// find calls visit with the offset of each such symbol in a piece of a string table.
func (s *mangledSearch) find(piece []byte, name string, visit func(start int)) {
	word := []byte(findSpelledWord(name))
	for at := 0; at < len(piece) && s.f.err == nil; {
		i := bytes.Index(piece[at:], word)
		if i < 0 {
			return
		}
		start := at + bytes.LastIndexByte(piece[at:at+i], 0) + 1
		symbol, _, whole := bytes.Cut(piece[start:], []byte{0})
		at = start + len(symbol) + 1
		mangled := bytes.HasPrefix(symbol, []byte("_Z")) || bytes.HasPrefix(symbol, []byte("_R"))
		if !whole || !mangled || len(symbol) > maxSymbol || IsFragment(string(symbol)) {
			continue
		}
		s.demangled++
		if s.demangled > maxDemangled {
			s.f.fail("too many symbols resemble %s; use its mangled name", name)
		} else if cleanName(demangleName(string(symbol))) == name {
			visit(start)
		}
	}
}
