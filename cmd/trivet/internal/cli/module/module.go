// Package module implements the "trivet module" command.
package module

import (
	"bytes"
	"crypto/ed25519"
	"errors"
	"os"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/module/modbundle"
	"trivet/internal/output/outfile"
	"trivet/internal/output/render"
	"trivet/internal/sys/fsutil"
)

// File name suffixes of a module bundle and of its detached signature.
const bundleSuffix, signatureSuffix = ".trivet", ".sig"

// NewCommand returns the "trivet module" command.
func NewCommand(a *cli.App) *cobra.Command {
	cmd := cli.Group(&cobra.Command{
		Use:   "module",
		Short: "Build, deploy and watch eBPF programs on the nodes",
	})
	cmd.AddCommand(runAsCaller(newInitCmd(a)), runAsCaller(newBuildCmd(a)), newPushCmd(a), runAsCaller(newInspectCmd(a)),
		newDeployCmd(a), newPauseCmd(a), newRollbackCmd(a), newStatusCmd(a), newListCmd(a), newWatchCmd(a), newDeleteCmd(a))
	return cmd
}

func newBuildCmd(a *cli.App) *cobra.Command {
	var out, keyFile string
	var loader *Loader
	cmd := &cobra.Command{
		Use:        "build MODULE",
		Short:      "Compile a module into a bundle, and sign it",
		SuggestFor: []string{"sign", "key", "compile"},
		Long: `MODULE is an eBPF source (*.bpf.c) or object, a Tricorder module, or a directory
like those that "trivet module init" creates. Sources can include libbpf's
headers, vmlinux.h and trivet.h. Builds are reproducible with the same compilers
and headers.

With --key-file FILE, the signature is written next to the bundle as BUNDLE.sig.
If FILE does not exist, the command creates a key there, and writes the public
key to FILE.pub.` + SourceHelp,
		Example: `  trivet module build ./exits
  trivet module build exec-snoop --key-file release`,
		Args: cli.OneArg("a MODULE"),
		RunE: func(cmd *cobra.Command, args []string) error {
			b, raw, err := loader.Load(cmd.Context(), args[0])
			if err != nil {
				return err
			}
			if out == "" {
				out = b.Manifest.Name + bundleSuffix
			}
			if keyFile != "" && (out == outfile.Stdout || keyFile == outfile.Stdout) {
				return render.Usagef("a signed bundle and its key must be files, and not %s", outfile.Stdout)
			}
			if err := writeBuilt(a, out, raw, isBundle); err != nil {
				return err
			}
			if keyFile != "" {
				if err := sign(a, out, modbundle.DigestOf(raw), keyFile); err != nil {
					return err
				}
			}
			return showBundle(a, out, b, modbundle.DigestOf(raw))
		},
	}
	loader = NewLoader(a, cmd)
	cmd.Flags().StringVar(&out, "file", "", "Output `file`, or - for standard output (default NAME"+bundleSuffix+")")
	cmd.Flags().StringVar(&keyFile, "key-file", "", "Sign the bundle with the private key in this `file`")
	return cmd
}

// moduleView is the output form of a module bundle.
type moduleView struct {
	File    string `json:"file,omitempty"`
	Name    string `json:"name"`
	Version string `json:"version"`
	Digest  string `json:"digest"`
}

func showBundle(a *cli.App, file string, b *modbundle.Bundle, d modbundle.Digest) error {
	v := moduleView{file, b.Manifest.Name, b.Manifest.Version, d.String()}
	return a.PrinterBeside(file).Resultf(v, "%s: module %s %s, %s", v.File, v.Name, v.Version, v.Digest)
}

// writeBuilt writes a product of a build. Builds often run with a new home directory, and nobody edits
// their products, so it also replaces a file without a record if isProduct accepts its content.
func writeBuilt(a *cli.App, path string, content []byte, isProduct func([]byte) bool) error {
	switch info, err := os.Lstat(path); {
	case err != nil || path == outfile.Stdout:
	case info.Mode().IsRegular():
		if old, _ := readBundle(path); isProduct(old) {
			return fsutil.ReplaceFile(path, content, 0o644)
		}
	case info.Mode()&os.ModeSymlink != 0 && strings.Contains(filepath.Base(path), bundleSuffix): // it may have come with the module
		return render.Usagef("%s is a symbolic link", path).WithHint("remove it, or choose another name with --file")
	}
	return outfile.Write(a.Out, path, bytes.NewReader(content), 0o644)
}

func isBundle(content []byte) bool {
	_, err := modbundle.Open(content)
	return err == nil
}

// maxModuleFileBytes limits a file that holds a module. A libbpf tool is much larger than its object.
const maxModuleFileBytes = 4 * modbundle.MaxSize

func readBundle(path string) ([]byte, error) { return fsutil.ReadFile(path, maxModuleFileBytes) }

// sign writes the signature of a bundle. It creates the key if there is none.
func sign(a *cli.App, bundle string, digest modbundle.Digest, keyFile string) error {
	if _, err := os.Stat(keyFile); errors.Is(err, os.ErrNotExist) {
		if err := createKey(keyFile); err != nil {
			return err
		}
		a.Printer().Notef("Created the private key %s. To trust it, add %[1]s.pub to modules.trust on the servers and nodes.", keyFile)
	}
	key, err := readKey(keyFile, modbundle.ParsePrivateKey)
	if err != nil {
		return err
	}
	isSignature := func(content []byte) bool { return len(content) == ed25519.SignatureSize }
	return writeBuilt(a, bundle+signatureSuffix, modbundle.Sign(key, digest), isSignature)
}

func createKey(path string) error {
	private, public, err := modbundle.NewKey()
	if err != nil {
		return err
	}
	// The public key comes first: if it exists, the private key was lost or its name is misspelled.
	if err := outfile.WriteNew(nil, path+".pub", bytes.NewReader(public), 0o644); err != nil {
		return err
	}
	return outfile.WriteNew(nil, path, bytes.NewReader(private), 0o600)
}

// readKey reads and parses a key file.
func readKey[K any](path string, parse func([]byte) (K, error)) (none K, err error) {
	raw, err := fsutil.ReadText(path, fsutil.MaxTextBytes)
	if err != nil {
		return none, err
	}
	return parse(raw)
}
