package module

import (
	"crypto/ed25519"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/module/bpfobject"
	"trivet/internal/module/modbundle"
	"trivet/internal/module/modinfer"
	"trivet/internal/output/render"
)

func newInspectCmd(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:        "inspect MODULE",
		Short:      "Show a module's columns and parameters, and verify its signature",
		SuggestFor: []string{"verify", "describe", "show"},
		Long: `Show a module's parameters and its complete manifest, including the parts that
are inferred from its eBPF object. If a part cannot be inferred, the command
prints a draft and exits non-zero.

To change the manifest, edit the output. Then pass it with --manifest, or save
it as module.yaml in the module's directory.` + SourceHelp,
		Example: `  trivet module inspect exec-snoop
  trivet module inspect ./runqlat.bpf.o > module.yaml
  trivet module inspect exits.trivet --key-file release.pub`,
		Args: cli.OneArg("a MODULE"),
	}
	loader := NewLoader(a, cmd)
	keyFile := cmd.Flags().String("key-file", "", "Verify the module's signature with the public key in this `file`")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		b, raw, err := loader.Load(cmd.Context(), args[0])
		if draft, ok := errors.AsType[*modinfer.DraftError](err); ok {
			b = draft.Draft
		} else if err != nil {
			return err
		}
		if *keyFile != "" && err == nil {
			if err := verifySignature(*keyFile, modbundle.DigestOf(raw), loader, args[0]); err != nil {
				return err
			}
			a.Printer().Notef("The signature is valid.")
		}
		return errors.Join(err, render.Object(a.Printer(), b.Manifest, func(w io.Writer) error { return writeManifest(w, b) }))
	}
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

// writeManifest writes module.yaml, with the available parameters as comments.
func writeManifest(w io.Writer, b *modbundle.Bundle) error {
	text, err := b.Manifest.Encode()
	if err != nil {
		return err
	}
	var params []string
	if archs := slices.Sorted(maps.Keys(b.Objects)); len(archs) > 0 {
		spec, err := bpfobject.Parse(b.Objects[archs[0]])
		if err != nil {
			return err
		}
		for _, v := range bpfobject.Params(spec) {
			params = append(params, v.Name+": "+v.Describe()+"; "+b.Manifest.ParamHelp[v.Name])
		}
	}
	for _, p := range b.Manifest.GuestParams {
		params = append(params, fmt.Sprintf("%s: %s, for the guest; %s", p.Name, p.Type, b.Manifest.ParamHelp[p.Name]))
	}
	if len(params) > 0 {
		text = append(text, "# Parameters and their defaults:\n"...)
	}
	for _, line := range params {
		line = strconv.Quote(strings.TrimSuffix(line, "; ")) // escapes control characters
		text = fmt.Appendf(text, "#   %s\n", line[1:len(line)-1])
	}
	_, err = w.Write(text)
	return err
}
