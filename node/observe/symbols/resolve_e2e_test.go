//go:build e2e

package symbols

import (
	"bytes"
	"debug/elf"
	"os"
	"runtime"
	"slices"
	"strings"
	"testing"

	"golang.org/x/time/rate"
)

var unlimited = rate.NewLimiter(rate.Inf, 0)

// compareSymbols checks that the functions that debug/elf finds in original and whose
// names have the prefix are found in stripped.
func compareSymbols(t *testing.T, original, stripped, prefix string) {
	t.Helper()
	reference, err := elf.Open(original)
	check(t, err)
	defer reference.Close()
	symbols, err := reference.Symbols()
	check(t, err)
	symbols = slices.DeleteFunc(symbols, func(s elf.Symbol) bool {
		return elf.ST_TYPE(s.Info) != elf.STT_FUNC || !strings.HasPrefix(s.Name, prefix)
	})
	if len(symbols) == 0 {
		t.Fatalf("no function starts with %q", prefix)
	}
	data, err := os.ReadFile(stripped)
	check(t, err)
	for _, s := range symbols {
		section := reference.Sections[s.Section]
		offset := s.Value - section.Addr + section.Offset
		got, err := resolveOffsets(bytes.NewReader(data), bytes.NewReader(data), []uint64{offset, offset + s.Size - 1}, unlimited)
		if err != nil || got[0] != got[1] || got[0].name != s.Name || got[0].start != offset {
			t.Fatalf("%s at %#x: got %+v, %v", s.Name, offset, got, err)
		}
	}
}

func TestStrippedGo(t *testing.T) {
	dir := t.TempDir()
	check(t, os.WriteFile(dir+"/main.go", []byte("package main\nfunc main() {}\n"), 0o600))
	t.Setenv("CGO_ENABLED", "0")
	run(t, "go", "build", "-ldflags=-w", "-o", dir+"/full", dir+"/main.go")
	run(t, "strip", "-o", dir+"/stripped", dir+"/full")
	compareSymbols(t, dir+"/full", dir+"/stripped", "runtime.gcBg")
}

func TestELF32(t *testing.T) {
	if runtime.GOARCH != "amd64" {
		t.Skip("gcc has -m32 only on amd64")
	}
	dir := t.TempDir()
	check(t, os.WriteFile(dir+"/a.c", []byte("void fn1(void) {} void fn2(void) {}"), 0o600))
	run(t, "gcc", "-m32", "-shared", "-nostdlib", "-o", dir+"/a.so", dir+"/a.c")
	compareSymbols(t, dir+"/a.so", dir+"/a.so", "fn")
}

// TestDamagedELF overwrites each word of a program in turn.
func TestDamagedELF(t *testing.T) {
	data, err := os.ReadFile(compile(t, "first"))
	check(t, err)
	f, err := openELF(bytes.NewReader(data))
	check(t, err)
	offset := f.sections[".text"].offset
	for rest := data; len(rest) >= 4; rest = rest[4:] {
		saved := order.Uint32(rest)
		for _, word := range []uint32{1, 1<<32 - 1} {
			order.PutUint32(rest, word)
			if spans, err := resolveOffsets(bytes.NewReader(data), bytes.NewReader(data), []uint64{offset}, unlimited); err == nil &&
				(&file{spans: spans}).find(offset) == nil {
				t.Fatalf("%+v does not contain %#x", spans, offset)
			}
		}
		order.PutUint32(rest, saved)
	}
}
