package modbundle

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"trivet/internal/errs"
	"trivet/internal/sys/fsutil"
	"trivet/proto/tricorder/module"
	"trivet/proto/tricorder/moduletype"
)

const (
	// TricorderFile holds an encoded tricorder.pb.module.Module, whose eBPF program is C
	// source.
	TricorderFile = "tricorder.pb"
	// TricorderSource is the module description used by the Tricorder CLI. The code is
	// read from the only *.bcc, *.bcc.c or *.c file and the only *.wasm file in the same directory.
	TricorderSource = "module.json"
	// maxTricorder is the gRPC message limit of upstream agents, minus room for the
	// envelope.
	maxTricorder = 4<<20 - 4<<10
	// tricorderVersion is displayed for Tricorder modules, which have no version.
	tricorderVersion = "tricorder"
)

// wasmMagic begins every WebAssembly program.
var wasmMagic = []byte("\x00asm")

// TricorderModule returns the module for upstream Tricorder agents, or nil.
func (b *Bundle) TricorderModule() *module.Module {
	if b.Tricorder == nil {
		return nil
	}
	m := new(module.Module)
	if proto.Unmarshal(b.Tricorder, m) != nil {
		return nil // Open rejects such bundles
	}
	return m
}

// Guest returns the module's WASM program, or nil. It falls back to the Tricorder
// module's program if the manifest sets wasmFunction.
func (b *Bundle) Guest() []byte {
	if b.Wasm == nil && b.Manifest.WasmFunction != "" {
		return b.TricorderModule().GetWasm().GetCode()
	}
	return b.Wasm
}

// fitsTricorder reports whether c can be filled from the text that a Tricorder guest
// writes.
func (c Column) fitsTricorder() bool {
	kind, _, _ := strings.Cut(string(c.Type), "[")
	return slices.Contains([]string{"i64", "bool", "time", "text", "json", "bytes"}, kind) && !c.Hidden && !c.IsEventTime() && !c.HasNames()
}

// checkTricorder verifies that the Tricorder module has little besides its code, and survives
// re-encoding unchanged.
func (b *Bundle) checkTricorder() error {
	m := new(module.Module)
	if err := proto.Unmarshal(b.Tricorder, m); err != nil {
		return fmt.Errorf("%s: %w", TricorderFile, err)
	}
	if n := len(b.Tricorder) - len(m.GetEbpf().GetCode()) - len(m.GetWasm().GetCode()); n > maxManifest {
		return fmt.Errorf("%s has %d bytes of metadata, at most %d are allowed", TricorderFile, n, maxManifest)
	}
	if encoded, err := encode(m); err != nil || !bytes.Equal(encoded, b.Tricorder) {
		return fmt.Errorf("%s is not in canonical form", TricorderFile)
	}
	return nil
}

func encode(m *module.Module) ([]byte, error) {
	return proto.MarshalOptions{Deterministic: true}.Marshal(m)
}

// tricorderManifest derives the manifest of a bundle that contains only a Tricorder
// module.
func (b *Bundle) tricorderManifest() (*Manifest, error) {
	name := b.TricorderModule().GetName()
	m := &Manifest{Name: strings.ReplaceAll(strings.ToLower(name), "_", "-"), Version: tricorderVersion}
	if !IsModuleName(m.Name) {
		return nil, fmt.Errorf("invalid module name %q: "+
			"want letters and digits separated by single underscores or dashes, at most %d characters", name, maxName)
	}
	return m, nil
}

// FromTricorder builds a bundle from the named Tricorder module description in dir.
func FromTricorder(dir fs.FS, name string) (*Bundle, error) {
	message, err := readTricorder(dir, name)
	if err != nil {
		return nil, err
	}
	return (&Bundle{Tricorder: message}).Reopen()
}

func readTricorder(dir fs.FS, name string) ([]byte, error) {
	invalid := func(err error, hint string) ([]byte, error) {
		return nil, errs.Errorf(codes.InvalidArgument, "read Tricorder module %s: %w", name, err).WithHint("%s", hint)
	}
	raw, err := ReadSource(dir, name)
	if err != nil {
		return nil, err
	}
	m := new(module.Module)
	if err := (protojson.UnmarshalOptions{DiscardUnknown: true}).Unmarshal(raw, m); err != nil {
		return invalid(err, "use the JSON format of the Tricorder CLI, with the fields name, ebpf and wasm")
	}
	if m.GetEbpf() == nil {
		return invalid(errors.New("missing ebpf field"), "use the JSON format of the Tricorder CLI, with the fields name, ebpf and wasm")
	}
	if m.GetEbpf().GetCode() == "" {
		// A description without code refers to the files beside it.
		code, err := readSingleMatch(dir, "*.bcc", "*.bcc.c", "*.c")
		if err != nil {
			return invalid(err, "put the eBPF C source in the same directory")
		}
		m.Ebpf.Code = string(code)
	}
	if m.GetWasm() != nil {
		if len(m.GetWasm().GetCode()) == 0 {
			m.Wasm.Code, err = readSingleMatch(dir, "*.wasm")
			if err != nil {
				return invalid(err, "put the compiled WebAssembly program in the same directory")
			}
		}
		if bytes.HasPrefix(m.GetWasm().GetCode(), wasmMagic) {
			m.Wasm.Fmt = moduletype.Format_BINARY
		}
	}
	message, err := encode(m)
	if err != nil {
		return invalid(err, "all text must be valid UTF-8")
	}
	return message, nil
}

// readSingleMatch reads the file matched by the first pattern that has a match. The
// match must be unique. Hidden files and guest and libbpf sources do not match.
func readSingleMatch(dir fs.FS, patterns ...string) ([]byte, error) {
	for _, p := range patterns {
		names, err := fs.Glob(dir, p)
		if err != nil {
			return nil, err
		}
		names = slices.DeleteFunc(names, func(name string) bool {
			return name[0] == '.' || strings.HasSuffix(name, ".wasm.c") || strings.HasSuffix(name, ".bpf.c")
		})
		if len(names) > 1 {
			return nil, fmt.Errorf("found both %s and %s, want only one", path.Base(names[0]), path.Base(names[1]))
		}
		if len(names) == 1 {
			return ReadSource(dir, names[0])
		}
	}
	return nil, fmt.Errorf("no inline code and no file matching %s", strings.Join(patterns, " or "))
}

// ReadSource reads a file of a module, of at most [MaxSize]. It may be text, an object or a WebAssembly program.
func ReadSource(dir fs.FS, name string) ([]byte, error) {
	f, err := dir.Open(name)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	data, err := io.ReadAll(fsutil.NewTextReader(f, MaxSize))
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", name, err)
	}
	return data, nil
}
