package module

import (
	"bytes"
	"context"
	"debug/elf"
	"errors"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/module/bpfobject"
	"trivet/internal/module/gadget"
	"trivet/internal/module/modbuild"
	"trivet/internal/module/modbundle"
	"trivet/internal/module/modinfer"
	"trivet/internal/module/modoci"
	"trivet/internal/module/modpolicy"
	"trivet/internal/output/render"
	"trivet/modules"
)

// A Loader reads modules and applies the flags that configure them.
type Loader struct {
	options          modbuild.Options
	manifest         string
	params, mapSizes []string
	// pulled is the artifact of the last Load, if it has read one.
	pulled *modoci.Artifact
}

// NewLoader adds the configuration flags to cmd.
func NewLoader(a *cli.App, cmd *cobra.Command) *Loader {
	l, flags := new(Loader), cmd.Flags()
	l.options.Warn = func(text string) {
		for line := range strings.SplitSeq("warning: "+text, "\n") {
			a.Printer().Notef("%s", line)
		}
	}
	o := &l.options.Overrides
	flags.StringVar(&l.manifest, "manifest", "", "Use this `file` as the module's manifest")
	flags.StringArrayVar(&l.params, "param", nil, "Set a parameter of the module, as `NAME=VALUE` (repeatable)")
	flags.StringSliceVar(&o.Programs, "program", nil, "Attach only the eBPF programs with these `names`")
	flags.StringArrayVar(&o.Targets, "target", nil,
		"Attach to an interface, a function or BINARY:FUNCTION, as `[PROGRAM=]TARGET` (repeatable)")
	flags.StringVar(&o.Output, "map", "", "Read only the table or map with this `name`. To read variables, list their names with commas")
	flags.DurationVar(&o.Interval, "interval", 0, "Time between reads of a polled map or an iterator")
	flags.StringArrayVar(&l.mapSizes, "map-size", nil, "Set the size of a map in entries, or of a buffer in bytes, as `MAP=N` (repeatable)")
	flags.BoolVar(&o.Privileged, "privileged", false, "Allow programs that can change system behavior")
	flags.StringArrayVarP(&l.options.Include, "include", "I", nil, "Search this `directory` for headers (repeatable)")
	flags.StringArrayVarP(&l.options.Define, "define", "D", nil, "Define a C macro, as `NAME[=VALUE]` (repeatable)")
	flags.BoolVar(&l.options.SourceOnly, "source-only", false,
		"Leave a Tricorder module uncompiled, so that only upstream Tricorder agents can run it")
	return l
}

// CompileLocalOnly makes l compile sources only for the architecture of this machine.
func (l *Loader) CompileLocalOnly() { l.options.LocalOnly = true }

// isBareName reports whether name is no file or artifact, and no flag configures the module.
func (l *Loader) isBareName(name string) bool {
	_, err := os.Stat(name)
	configured := l.manifest != "" || len(l.params)+len(l.mapSizes) > 0 || !reflect.ValueOf(l.options.Overrides).IsZero()
	return err != nil && modbundle.IsModuleName(name) && !configured
}

// Load reads a module from an eBPF object or source, a bundle, a Tricorder module.json,
// a directory or an OCI artifact, or by its built-in name. It also returns the packed bundle.
func (l *Loader) Load(ctx context.Context, name string) (*modbundle.Bundle, []byte, error) {
	if err := l.parseFlags(); err != nil {
		return nil, nil, err
	}
	b, err := l.read(ctx, name)
	if err == nil {
		err = modpolicy.CheckBundle(b)
	}
	if err != nil {
		return nil, nil, err
	}
	for _, text := range b.Manifest.Caveats {
		if l.options.Warn != nil {
			l.options.Warn(text)
		}
	}
	raw, err := b.Pack()
	return b, raw, err
}

func (l *Loader) parseFlags() (err error) {
	o := &l.options.Overrides
	if len(l.params)+len(l.mapSizes) > 0 {
		o.Params, o.MapSizes = make(map[string]modbundle.Literal), make(map[string]uint32)
	}
	for i, target := range o.Targets {
		o.Targets[i] = useAddress(target)
	}
	for _, pair := range l.params {
		name, value, ok := strings.Cut(pair, "=")
		if !ok {
			return render.Usagef("--param %s: want NAME=VALUE", pair)
		}
		o.Params[name] = modbundle.Literal(value)
	}
	for _, pair := range l.mapSizes {
		name, value, _ := strings.Cut(pair, "=")
		n, err := strconv.ParseUint(value, 0, 32)
		if err != nil || n == 0 {
			return render.Usagef("--map-size %s: want MAP=N with a positive 32-bit number", pair)
		}
		o.MapSizes[name] = uint32(n)
	}
	if l.manifest != "" {
		o.Manifest, err = readBundle(l.manifest)
	}
	return err
}

// strippedFunction matches a target whose function is FILE+0xOFFSET, as a profile prints it.
var strippedFunction = regexp.MustCompile(`^((?:[^:]*[=/])?([^:=/]+):)([^:]+)\+(0x[0-9a-f]+)$`)

// useAddress turns BINARY:FILE+0xOFFSET into BINARY:0xOFFSET if FILE is that binary. Nodes check
// that a function starts there, so unlike an offset within a function it needs no privilege.
func useAddress(target string) string {
	m := strippedFunction.FindStringSubmatch(target)
	if m == nil || !strings.HasPrefix(m[3]+".", m[2]+".") {
		return target
	}
	return m[1] + m[4]
}

// isProgram reports whether raw is a linked ELF file. An eBPF object is relocatable.
func isProgram(raw []byte) bool {
	f, err := elf.NewFile(bytes.NewReader(raw))
	return err == nil && (f.Type == elf.ET_EXEC || f.Type == elf.ET_DYN)
}

func (l *Loader) read(ctx context.Context, name string) (*modbundle.Bundle, error) {
	info, err := os.Stat(name)
	if err == nil {
		l.options.Gadget = gadget.FindFiles(name)
		l.warnOfExporterConfig(name)
	}
	switch {
	case modoci.IsArtifact(name):
		return l.pull(ctx, name)
	case err == nil && (info.IsDir() || filepath.Ext(name) == ".c" || filepath.Ext(name) == ".json"):
		return modbuild.Build(ctx, name, l.options)
	case len(l.options.Include)+len(l.options.Define) > 0 || l.options.SourceOnly:
		return nil, render.Usagef("-I, -D and --source-only need a source file or directory, but %s is neither", name)
	case err != nil && !strings.ContainsAny(name, "./"):
		// No such file exists and the name is no path, so it names a built-in module.
		return l.reconfigure(modules.Bundle(name))
	case errors.Is(err, os.ErrNotExist):
		return nil, errs.New(codes.NotFound, "MODULE_NOT_FOUND", "read module: %w", err)
	case err != nil:
		return nil, err
	}
	raw, err := readBundle(name)
	if err != nil {
		return nil, err
	}
	// A libbpf tool carries its object. With none or several, the error describes the file.
	objects := bpfobject.Embedded(raw)
	if len(objects) == 1 {
		raw = objects[0]
	}
	switch {
	case isProgram(raw) && len(objects) == 0:
		return nil, errs.Errorf(codes.InvalidArgument, "%s is a program or library that contains no eBPF object", name).
			WithHint("to trace its functions, pass it to a module with --target %s:FUNCTION; %s", errs.ShellQuote(name), acceptedInputs)
	case bpfobject.IsELF(raw) || filepath.Ext(name) == ".o":
		return modbuild.FromObject(filepath.Base(name), raw, l.options)
	case filepath.Ext(name) == ".bt":
		return nil, errs.Errorf(codes.InvalidArgument, "%s is a bpftrace script, which only bpftrace can compile and run", name).
			WithHint("write the probe in C, starting with `trivet module init NAME`; %s", acceptedInputs)
	case filepath.Ext(name) == ".yaml" || filepath.Ext(name) == ".yml":
		if err := modinfer.RefuseExporterConfig(raw); err != nil {
			return nil, err
		}
		return nil, errs.Errorf(codes.InvalidArgument, "%s is not a module", name).
			WithHint("name the object and pass a manifest with --manifest, or name the directory of a module.yaml or gadget.yaml")
	case !modbundle.IsArchive(raw):
		return nil, errs.Errorf(codes.InvalidArgument, "%s is not a module", name).WithHint("%s", acceptedInputs)
	}
	return l.reconfigure(modbundle.Open(raw))
}

const acceptedInputs = "a module is an eBPF object, a libbpf tool, a .bpf.c source, a bundle, a directory, " +
	"a Tricorder module.json, an OCI reference or layout, or the name of a built-in module"

// warnOfExporterConfig says that ebpf_exporter's NAME.yaml beside NAME.bpf.o or NAME.bpf.c has no effect.
func (l *Loader) warnOfExporterConfig(name string) {
	stem, isProgram := strings.CutSuffix(strings.TrimSuffix(name, filepath.Ext(name)), ".bpf")
	if !isProgram || l.options.Warn == nil {
		return
	}
	config, _ := readBundle(stem + ".yaml") // most programs have none
	if modinfer.RefuseExporterConfig(config) != nil {
		l.options.Warn("ignoring " + stem + ".yaml of ebpf_exporter: keys and histograms are raw numbers, " +
			"and the maps and addresses that it would fill in stay empty")
	}
}

func (l *Loader) pull(ctx context.Context, name string) (_ *modbundle.Bundle, err error) {
	ctx, cancel := context.WithTimeout(ctx, uploadTimeout)
	defer cancel()
	l.pulled, err = modoci.Pull(ctx, name)
	if err != nil {
		return nil, err
	}
	g := l.pulled.Gadget
	if g == nil {
		return l.reconfigure(modbundle.Open(l.pulled.Bundle))
	}
	return modinfer.Resolve(&modbundle.Bundle{Objects: g.Objects}, modinfer.Options{
		Name: g.Name, Overrides: l.options.Overrides, Gadget: g.Files, Warn: l.options.Warn,
	})
}

// readSignature returns the signature of the module that l has loaded, or nil if it has none.
func (l *Loader) readSignature(name string) ([]byte, error) {
	if l.pulled != nil {
		return l.pulled.Signature, nil
	}
	signature, err := os.ReadFile(name + signatureSuffix)
	if errors.Is(err, os.ErrNotExist) {
		return nil, nil
	}
	return signature, err
}

// reconfigure applies the flags to a finished bundle. Without flags it keeps the
// bundle's digest, and so its signature.
func (l *Loader) reconfigure(b *modbundle.Bundle, err error) (*modbundle.Bundle, error) {
	if err != nil || reflect.ValueOf(l.options.Overrides).IsZero() {
		return b, err
	}
	if len(b.Objects) == 0 {
		return nil, render.Usagef("module %s has no eBPF object to configure", b.Manifest.Name)
	}
	return modinfer.Resolve(b, modinfer.Options{Name: b.Manifest.Name, Overrides: l.options.Overrides, Warn: l.options.Warn})
}
