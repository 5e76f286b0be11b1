// Package module implements the "trivet module" command.
package module

import (
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
	"trivet/internal/module/modoci"
	"trivet/internal/render"
	"trivet/internal/sys/fsutil"
)

// File name suffixes of a module bundle and of its detached signature.
const bundleSuffix, signatureSuffix = ".trivet", ".sig"

// A CheckFunc returns an error if the local kernel cannot load a module.
type CheckFunc func(context.Context, *cli.App, *modbundle.Bundle) error

// NewCommand returns the "trivet module" command.
func NewCommand(a *cli.App, check CheckFunc) *cobra.Command {
	cmd := cli.Group(&cobra.Command{
		Use:   "module",
		Short: "Build, deploy and query eBPF and WASM observability modules",
	})
	cmd.AddCommand(newInitCmd(a), newBuiltinsCmd(a), newBuildCmd(a), newInspectCmd(a), newKeyCmd(a), newSignCmd(a), newVerifyCmd(a, check),
		newPushCmd(a), newDeployCmd(a), newUndeployCmd(a), newListCmd(a),
		newRollbackCmd(a), newPauseCmd(a), newResumeCmd(a), newAbortCmd(a),
		newRetryCmd(a), newDeleteCmd(a),
		newWatchCmd(a), newQueryCmd(a), newProfileCmd(a), newHistogramCmd(a), newStatusCmd(a))
	return cmd
}

func newBuildCmd(a *cli.App) *cobra.Command {
	var out string
	var loader *Loader
	cmd := &cobra.Command{
		Use:   "build MODULE",
		Short: "Compile a module into a bundle",
		Long: `Compile a module into a bundle.

MODULE is an eBPF source (*.bpf.c) or object, a Tricorder module, or a directory
like those that "trivet module init" creates. Sources can include libbpf's headers,
vmlinux.h and trivet.h. Builds are reproducible with the same compilers and headers.`,
		Example: `  trivet module build ./exits`,
		Args:    cli.OneArg("a MODULE"),
		RunE: func(cmd *cobra.Command, args []string) error {
			b, _, err := loader.Load(cmd.Context(), args[0])
			if err != nil {
				return err
			}
			raw, err := b.Pack()
			if err != nil {
				return err
			}
			if out == "" {
				out = b.Manifest.Name + bundleSuffix
			}
			if err := os.WriteFile(out, raw, 0o644); err != nil {
				return err
			}
			return showBundle(a, out, b, modbundle.DigestOf(raw))
		},
	}
	loader = NewLoader(a, cmd)
	cmd.Flags().StringVar(&out, "file", "", "Output `file` (default NAME"+bundleSuffix+")")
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
	return render.Object(a.Printer(), v, func(w io.Writer) error {
		_, err := fmt.Fprintf(w, "%s: module %s %s, %s\n", v.File, v.Name, v.Version, v.Digest)
		return err
	})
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

func newKeyCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "key FILE",
		Short: "Generate a key pair for signing modules",
		Long: `Generate a key pair for signing modules.

Writes the private key to FILE and the public key to FILE.pub.`,
		Args: cli.OneArg("a file"),
		RunE: func(_ *cobra.Command, args []string) error {
			private, public, err := modbundle.NewKey()
			if err != nil {
				return err
			}
			for _, f := range []struct {
				path    string
				content []byte
				mode    os.FileMode
			}{{args[0], private, 0o600}, {args[0] + ".pub", public, 0o644}} {
				if err := writeNew(f.path, f.content, f.mode); err != nil {
					return err
				}
			}
			a.Printer().Notef("saved private key %s and public key %s.pub", args[0], args[0])
			return nil
		},
	}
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
	raw, err := fsutil.ReadText(path)
	if err != nil {
		return none, err
	}
	return parse(raw)
}

func newSignCmd(a *cli.App) *cobra.Command {
	var keyFile string
	cmd := &cobra.Command{
		Use:   "sign BUNDLE",
		Short: "Sign a module bundle, creating BUNDLE" + signatureSuffix,
		Args:  cli.OneArg("a bundle"),
		RunE: func(cmd *cobra.Command, args []string) error {
			if modoci.IsArtifact(args[0]) {
				return render.Usagef("%s is an OCI artifact, not a bundle", args[0]).
					WithHint("save it with `trivet module build`, sign that file, and publish it with `trivet module push`")
			}
			b, digest, err := Load(cmd.Context(), args[0])
			if err != nil {
				return err
			}
			key, err := readKey(keyFile, modbundle.ParsePrivateKey)
			if err != nil {
				return err
			}
			if err := os.WriteFile(args[0]+signatureSuffix, modbundle.Sign(key, digest), 0o644); err != nil {
				return err
			}
			return showBundle(a, args[0]+signatureSuffix, b, digest)
		},
	}
	cmd.Flags().StringVar(&keyFile, "key-file", "", "Private key `file`")
	_ = cmd.MarkFlagRequired("key-file")
	return cmd
}

func newVerifyCmd(a *cli.App, check CheckFunc) *cobra.Command {
	var keyFile string
	var load bool
	var loader *Loader
	cmd := &cobra.Command{
		Use:   "verify MODULE",
		Short: "Verify a module's signature or kernel compatibility",
		Args:  cli.OneArg("a MODULE"),
		Example: `  trivet module verify exits.trivet --key-file release.pub
  sudo trivet module verify ./exits --load`,
		RunE: func(cmd *cobra.Command, args []string) error {
			b, digest, err := loader.Load(cmd.Context(), args[0])
			if err == nil && keyFile != "" {
				err = verifySignature(keyFile, digest, loader, args[0])
			}
			if err == nil && load {
				err = check(cmd.Context(), a, b)
			}
			if err != nil {
				return err
			}
			if keyFile != "" {
				a.Printer().Notef("the signature is valid")
			}
			if load {
				a.Printer().Notef("this kernel accepts the module")
			}
			return showBundle(a, filepath.Base(args[0]), b, digest)
		},
	}
	cmd.Flags().StringVar(&keyFile, "key-file", "", "Verify the signature with this public key `file`")
	cmd.Flags().BoolVar(&load, "load", false, "Check the programs with the local kernel without attaching them (Linux, root)")
	loader = NewLoader(a, cmd)
	cmd.MarkFlagsOneRequired("key-file", "load")
	return cmd
}

// verifySignature checks the signature of a loaded module against a public key.
func verifySignature(keyFile string, d modbundle.Digest, loader *Loader, name string) error {
	key, err := readKey(keyFile, modbundle.ParsePublicKey)
	if err != nil {
		return err
	}
	signature, err := loader.readSignature(name)
	if err != nil {
		return err
	}
	_, err = modbundle.Verify([]ed25519.PublicKey{key}, d, signature)
	return err
}
