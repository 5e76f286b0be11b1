package modbundle

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"path"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"trivet/internal/errs"
	"trivet/proto/tricorder/module"
	"trivet/proto/tricorder/moduletype"
)

const (
	// TricorderFile is the module as published agents are told it: a message
	// tricorder.pb.module.Module, whose half for the kernel is C text.
	TricorderFile = "published.pb"
	// TricorderSource is the file that the published command line makes a module of. Its code is in
	// the only *.bcc or *.c, and the only *.wasm, beside it.
	TricorderSource = "module.json"
	// maxPublished is what published agents take in one message, less what is around it.
	maxPublished = 4<<20 - 4<<10
	// publishedVersion is told to people: such modules have none.
	publishedVersion = "published"
)

// Numbers of fields: of Module, and of both kinds of Program.
const (
	fieldEBPF, fieldWasm = 2, 3
	fieldCode            = 3
)

// wasmMagic begins every WebAssembly program.
var wasmMagic = []byte("\x00asm")

// TricorderModule returns the module for published agents; nil: there is none.
func (b *Bundle) TricorderModule() *module.Module {
	if b.Tricorder == nil {
		return nil
	}
	m := new(module.Module)
	if proto.Unmarshal(b.Tricorder, m) != nil {
		return nil // Open takes no such bundle
	}
	return m
}

// Guest returns the WebAssembly program: the bundle's own, or that of the published module if the
// manifest wants its function.
func (b *Bundle) Guest() []byte {
	if b.Wasm == nil && b.Manifest.WasmFunction != "" {
		return b.TricorderModule().GetWasm().GetCode()
	}
	return b.Wasm
}

// checkPublished refuses what would not arrive at agents as it is here.
func (b *Bundle) checkPublished() error {
	if n := len(b.Tricorder) - codeSize(b.Tricorder, 2); n > maxManifest {
		return fmt.Errorf("%s has %d bytes beside its code, at most %d are allowed", TricorderFile, n, maxManifest)
	}
	m := new(module.Module)
	if err := proto.Unmarshal(b.Tricorder, m); err != nil {
		return fmt.Errorf("%s: %w", TricorderFile, err)
	}
	if again, err := encode(m); err != nil || !bytes.Equal(again, b.Tricorder) {
		return fmt.Errorf("%s is written in another way than usual", TricorderFile)
	}
	return nil
}

// codeSize is how much of a message its programs are. Everything else may need a hundred times its
// bytes when it is taken apart.
func codeSize(message []byte, depth int) (size int) {
	for len(message) > 0 {
		number, kind, n := protowire.ConsumeTag(message)
		if n < 0 {
			return size
		}
		message = message[n:]
		if n = protowire.ConsumeFieldValue(number, kind, message); n < 0 {
			return size
		}
		value := message[:n]
		message = message[n:]
		if kind != protowire.BytesType {
			continue
		}
		value, _ = protowire.ConsumeBytes(value)
		switch {
		case depth == 1 && number == fieldCode:
			size += len(value)
		case depth == 2 && (number == fieldEBPF || number == fieldWasm):
			size += codeSize(value, 1)
		}
	}
	return size
}

func encode(m *module.Module) ([]byte, error) {
	return proto.MarshalOptions{Deterministic: true}.Marshal(m)
}

// publishedOnly is the manifest of a bundle that has nothing but a published module.
func (b *Bundle) publishedOnly() (*Manifest, error) {
	name := b.TricorderModule().GetName()
	m := &Manifest{Name: strings.ReplaceAll(strings.ToLower(name), "_", "-"), Version: publishedVersion}
	if !moduleName.MatchString(m.Name) || len(m.Name) > maxName {
		return nil, fmt.Errorf("%q can be no module's name: want letters, digits, and single underscores or dashes, at most %d", name, maxName)
	}
	return m, nil
}

// FromTricorder makes a bundle of what the published command line makes a module of.
func FromTricorder(dir fs.FS, name string) (*Bundle, error) {
	message, err := readPublished(dir, name)
	if err != nil {
		return nil, err
	}
	return reopen(&Bundle{Tricorder: message})
}

func readPublished(dir fs.FS, name string) ([]byte, error) {
	refuse := func(err error, hint string) ([]byte, error) {
		return nil, errs.New(codes.InvalidArgument, ReasonBundle, "make a module of %s: %w", name, err).WithHint("%s", hint)
	}
	raw, err := fs.ReadFile(dir, name)
	if err != nil {
		return nil, err
	}
	m := new(module.Module)
	if err := (protojson.UnmarshalOptions{DiscardUnknown: true}).Unmarshal(raw, m); err != nil {
		return refuse(err, "it has the name, ebpf and wasm of the published command line's files")
	}
	if m.GetEbpf() == nil {
		return refuse(errors.New("it has no ebpf"), "it has the name, ebpf and wasm of the published command line's files")
	}
	if m.GetEbpf().GetCode() == "" {
		code, err := only(dir, "*.bcc", "*.c")
		if err != nil {
			return refuse(err, "put the text of the program for the kernel beside it")
		}
		m.Ebpf.Code = string(code)
	}
	if m.GetWasm() != nil {
		if len(m.GetWasm().GetCode()) == 0 {
			if m.Wasm.Code, err = only(dir, "*.wasm"); err != nil {
				return refuse(err, "put the compiled WebAssembly program beside it")
			}
		}
		if bytes.HasPrefix(m.GetWasm().GetCode(), wasmMagic) {
			m.Wasm.Fmt = moduletype.Format_BINARY
		}
	}
	message, err := encode(m)
	if err != nil {
		return refuse(err, "all text has to be UTF-8")
	}
	return message, nil
}

// only reads the one file of the first pattern that any file has.
func only(dir fs.FS, patterns ...string) ([]byte, error) {
	for _, p := range patterns {
		names, err := fs.Glob(dir, p)
		if err != nil {
			return nil, err
		}
		if len(names) > 1 {
			return nil, fmt.Errorf("%s and %s are both there, and only one can be meant", path.Base(names[0]), path.Base(names[1]))
		}
		if len(names) == 1 {
			return fs.ReadFile(dir, names[0])
		}
	}
	return nil, fmt.Errorf("its code is neither in it nor in a file %s", strings.Join(patterns, " or "))
}
