// Package module implements the "trivet module" command.
package module

import (
	"errors"
	"io"
	"os"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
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
			write := os.WriteFile
			if out == "" {
				// The module chooses this name, and may have come with a link of that name.
				out, write = b.Manifest.Name+bundleSuffix, fsutil.ReplaceFile
			}
			if err := write(out, raw, 0o644); err != nil {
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
	cmd.Flags().StringVar(&out, "file", "", "Output `file` (default NAME"+bundleSuffix+")")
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
	return a.Printer().Resultf(v, "%s: module %s %s, %s", v.File, v.Name, v.Version, v.Digest)
}

// readBundle reads at most one byte more than the maximum bundle size.
func readBundle(path string) ([]byte, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return io.ReadAll(io.LimitReader(f, modbundle.MaxSize+1))
}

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
	return fsutil.ReplaceFile(bundle+signatureSuffix, modbundle.Sign(key, digest), 0o644)
}

func createKey(path string) error {
	private, public, err := modbundle.NewKey()
	if err != nil {
		return err
	}
	// The public key comes first: if it exists, the private key was lost or its name is misspelled.
	if err := writeNew(path+".pub", public, 0o644); err != nil {
		return err
	}
	return writeNew(path, private, 0o600)
}

// writeNew creates a file. It fails if the file exists.
func writeNew(path string, content []byte, mode os.FileMode) error {
	f, err := fsutil.Create(path, mode)
	if errors.Is(err, os.ErrExist) {
		return errs.Errorf(codes.AlreadyExists, "%s already exists", path).WithHint("choose another name")
	}
	if err != nil {
		return err
	}
	_, err = f.Write(content)
	return errors.Join(err, f.Close())
}

// readKey reads and parses a key file.
func readKey[K any](path string, parse func([]byte) (K, error)) (none K, err error) {
	raw, err := fsutil.ReadText(path, fsutil.MaxTextBytes)
	if err != nil {
		return none, err
	}
	return parse(raw)
}
