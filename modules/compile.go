package modules

import (
	"bytes"
	"cmp"
	"context"
	"embed"
	"errors"
	"os"
	"os/exec"
	"path/filepath"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/modbundle"
)

// Source files in a module directory.
const (
	kernelSource = "program.bpf.c"
	guestSource  = "logic.c"
)

// ReasonCompile means that compilation failed or that the compiler is not
// installed.
const ReasonCompile = "MODULE_NOT_COMPILED"

// headers holds the only headers available to module sources.
//
//go:embed include
var headers embed.FS

// Compile compiles the sources in dir and writes the objects next to them. The
// output is reproducible for a given clang version: it uses no system headers,
// embeds no paths and keeps only BTF debug information. The environment variables
// CLANG and LLVM_STRIP override the tools.
func Compile(ctx context.Context, dir string) (err error) {
	include, err := os.MkdirTemp("", "trivet-module-")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(include)) }()
	if err := os.CopyFS(include, headers); err != nil {
		return err
	}
	c := compiler{ctx: ctx, dir: dir, include: filepath.Join(include, "include")}
	if c.hasFile(kernelSource) {
		if err := c.compileEBPF(); err != nil {
			return err
		}
	}
	if c.hasFile(guestSource) {
		return c.compileGuest()
	}
	return nil
}

type compiler struct {
	ctx          context.Context
	dir, include string
}

func (c *compiler) hasFile(file string) bool {
	_, err := os.Stat(filepath.Join(c.dir, file))
	return err == nil
}

// compileEBPF compiles for every architecture, and writes a single object if the
// results are identical.
func (c *compiler) compileEBPF() error {
	objects := make(map[string][]byte)
	for arch, define := range map[string]string{"amd64": "x86", "arm64": "arm64"} {
		file := filepath.Join(c.include, arch+".o")
		err := c.run("CLANG", "clang-14", append([]string{
			"-O2", "-g", "-target", "bpfel", "-mcpu=v3", "-D__TARGET_ARCH_" + define,
			"-fdebug-compilation-dir=.", "-c", kernelSource, "-o", file,
		}, c.commonFlags()...)...)
		if err == nil {
			err = c.run("LLVM_STRIP", "llvm-strip-14", "-g", file)
		}
		if err != nil {
			return err
		}
		if objects[arch], err = os.ReadFile(file); err != nil {
			return err
		}
		if err := os.Remove(filepath.Join(c.dir, modbundle.ObjectFile(arch))); err != nil && !errors.Is(err, os.ErrNotExist) {
			return err
		}
	}
	if same := objects["amd64"]; bytes.Equal(same, objects["arm64"]) {
		objects = map[string][]byte{modbundle.AnyArchitecture: same}
	}
	for arch, object := range objects {
		if err := os.WriteFile(filepath.Join(c.dir, modbundle.ObjectFile(arch)), object, 0o644); err != nil {
			return err
		}
	}
	return nil
}

func (c *compiler) compileGuest() error {
	return c.run("CLANG", "clang-14", append([]string{
		"--target=wasm32", "-O2", "-nostdlib", "-mbulk-memory",
		"-Wl,--no-entry,--strip-all,-z,stack-size=65536", "-o", modbundle.WasmFile, guestSource,
	}, c.commonFlags()...)...)
}

// commonFlags returns the flags shared by eBPF and WASM builds.
func (c *compiler) commonFlags() []string {
	return []string{
		"-Wall", "-Wextra", "-Werror", "-Wno-unused-parameter", "-nostdinc", "-I", c.include,
		"-ffile-prefix-map=" + c.include + "=include",
	}
}

// run runs program, or the tool named by the environment variable if it is set.
func (c *compiler) run(variable, program string, args ...string) error {
	program = cmp.Or(os.Getenv(variable), program)
	cmd := exec.CommandContext(c.ctx, program, args...)
	cmd.Dir = c.dir
	out, err := cmd.CombinedOutput()
	if errors.Is(err, exec.ErrNotFound) {
		return errs.New(codes.FailedPrecondition, ReasonCompile, "%s not found", program).
			WithHint("install clang, llvm and lld, or set %s to the tool's path", variable)
	}
	if err != nil {
		return errs.New(codes.InvalidArgument, ReasonCompile, "compile %s: %w\n%s", c.dir, err, bytes.TrimSpace(out)).
			WithHint("module sources can include only trivet.h")
	}
	return nil
}
