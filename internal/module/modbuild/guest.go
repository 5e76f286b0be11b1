package modbuild

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/cilium/ebpf/btf"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/module/bpfobject"
	"trivet/internal/module/modbundle"
)

// cGuest is the only guest source that trivet compiles.
const cGuest = "logic.c"

// goBuildCommand compiles a guest that is written in Go.
const goBuildCommand = "GOOS=wasip1 GOARCH=wasm go build -buildmode=c-shared -o logic.wasm logic.go"

// wasmHeader is the magic number and version of a WebAssembly binary.
const wasmHeader = "\x00asm\x01\x00\x00\x00"

// A guest is a WebAssembly program. It keeps its debug information, from which a trap gets its line.
type guest struct {
	wasm []byte
	// row and event are the structs that the guest writes and reads, or nil if unknown.
	row, event *btf.Struct
}

// Guest returns the compiled guest of a module directory, or nil if it has none.
func Guest(ctx context.Context, dir string, o Options) ([]byte, error) {
	g, err := withBuilder(dir, o, func(b *builder) (guest, error) { return b.compileGuest(ctx) })
	return g.wasm, err
}

// compileGuest returns the directory's guest, or the zero value if it has none.
func (b *builder) compileGuest(ctx context.Context) (guest, error) {
	path := filepath.Join(b.dir, modbundle.WasmFile)
	switch {
	case b.hasFile(cGuest):
		path = filepath.Join(b.temp, modbundle.WasmFile)
		// With the stack first, an overflow traps instead of overwriting variables.
		_, err := b.runClang(ctx, cGuest, append(b.commonFlags(), "--target=wasm32", "-nostdlib", "-nostdlibinc", "-mbulk-memory",
			"-Wl,--no-entry,--stack-first,-z,stack-size=131072", "-o", path, cGuest)...)
		if err != nil {
			return guest{}, err
		}
	case b.hasFile(modbundle.WasmFile):
		// The user has compiled the guest.
	case b.hasFile("logic.go") || b.hasFile("logic.rs"):
		// Without its guest, the module would yield other rows than its author means.
		return guest{}, errs.Errorf(codes.InvalidArgument, "%s is missing, and trivet compiles only guests in C", path).
			WithHint("compile the guest first; for Go, run `%s`", goBuildCommand)
	default:
		return guest{}, nil
	}
	g, err := readGuest(path)
	if err != nil {
		return g, errs.Errorf(codes.InvalidArgument, "read %s: %w", modbundle.WasmFile, err)
	}
	return g, nil
}

// readGuest reads a WebAssembly binary and finds its structs in its DWARF, if any.
func readGuest(path string) (guest, error) {
	raw, err := os.ReadFile(path)
	if err != nil {
		return guest{}, err
	}
	debug, err := findDWARF(raw)
	if err != nil {
		return guest{}, err
	}
	types, err := bpfobject.VariableTypesOf(debug)
	return guest{raw, findStruct(types, "row"), findStruct(types, "event")}, err
}

// findDWARF returns the DWARF sections of a WebAssembly binary, by their names without ".debug_".
func findDWARF(raw []byte) (map[string][]byte, error) {
	rest, ok := bytes.CutPrefix(raw, []byte(wasmHeader))
	debug := make(map[string][]byte)
	for ok && len(rest) > 0 {
		const custom = 0
		section := rest
		var body []byte
		body, rest, ok = cutVector(section[1:])
		title, content, _ := cutVector(body)
		if name, isDebug := bytes.CutPrefix(title, []byte(".debug_")); isDebug && section[0] == custom {
			debug[string(name)] = content
		}
	}
	if !ok {
		return nil, errors.New("not a complete WebAssembly binary")
	}
	return debug, nil
}

// cutVector splits off a sequence of bytes that is preceded by its length.
func cutVector(data []byte) (vector, rest []byte, ok bool) {
	size, n := binary.Uvarint(data)
	if n <= 0 || size > uint64(len(data)-n) {
		return nil, nil, false
	}
	return data[n:][:size], data[n:][size:], true
}

func findStruct(types []btf.Type, name string) *btf.Struct {
	for _, t := range types {
		if s, ok := btf.As[*btf.Struct](t); ok && strings.EqualFold(s.Name, name) {
			return s
		}
	}
	return nil
}

// checkEvent compares the guest's event struct with the one in an eBPF object. Fields
// are matched by name or else by offset, and the guest may omit some.
func (g *guest) checkEvent(object []byte) error {
	if g.event == nil {
		return nil
	}
	types, err := bpfobject.VariableTypes(object)
	sent := findStruct(types, "event")
	if sent == nil {
		return err
	}
	for _, got := range g.event.Members {
		i := slices.IndexFunc(sent.Members, func(m btf.Member) bool { return m.Name != "" && m.Name == got.Name })
		if i < 0 {
			i = slices.IndexFunc(sent.Members, func(m btf.Member) bool { return m.Offset == got.Offset })
		}
		size := bpfobject.Sizeof(got.Type)
		padding := strings.HasPrefix(got.Name, "_")
		matches := i >= 0 && sent.Members[i].Offset == got.Offset && bpfobject.Sizeof(sent.Members[i].Type) == size
		if padding || matches {
			continue
		}
		return errs.Errorf(codes.InvalidArgument,
			"the guest reads the event field %s as %d bytes at offset %d, which does not match struct event in the eBPF program",
			got.Name, size, got.Offset.Bytes()).
			WithHint("declare the same fields in the same order, with fixed-size types; start the names of padding with _")
	}
	return nil
}
