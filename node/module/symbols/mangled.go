//go:build linux

package symbols

import (
	"bytes"
	"fmt"
	"regexp"
	"slices"
	"strings"
)

// maxDemangled limits the bytes of a table that a search demangles.
const maxDemangled = 32 << 20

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
	// The names of C and Go functions are among these, so their search never runs the demangler.
	global := !strings.Contains(name, ":") && !notSpelled.MatchString(name)
	spelled := fmt.Append(nil, len(name), name)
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
		if (global && isGlobal(symbol, spelled)) || (!global && s.demanglesTo(symbol, name)) {
			visit(start)
		}
	}
}

// isGlobal reports whether a symbol is that of a function outside all namespaces and classes.
// spelled is the length of its name, and the name.
func isGlobal(symbol, spelled []byte) bool {
	const static, tag = "_ZL", "B"
	rest, ok := bytes.CutPrefix(symbol, []byte(static))
	if !ok {
		rest = bytes.TrimPrefix(symbol, []byte("_Z"))
	}
	rest, ok = bytes.CutPrefix(rest, spelled)
	return ok && !bytes.HasPrefix(rest, []byte(tag))
}

func (s *mangledSearch) demanglesTo(symbol []byte, name string) bool {
	s.demangled += len(symbol)
	switch {
	case s.demangled > maxDemangled:
		s.f.fail("too many symbols resemble %s; use its mangled name", name)
	case cleanName(demangleName(string(symbol))) == name:
		return true
	case overdueNames.Load() > 0:
		s.f.fail("demangling a symbol takes too long; use the mangled name of %s", name)
	}
	return false
}
