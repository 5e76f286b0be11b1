package archive

import (
	"archive/tar"
	"fmt"
	"strings"

	"trivet/fsm"
	"trivet/internal/module/modbundle"
	commandv1 "trivet/proto/trivet/command/v1"
)

// A Bundle describes a module bundle that the archived state registers.
type Bundle struct {
	Module  string `json:"module"`
	Version string `json:"version"`
	Digest  string `json:"digest"`
	Bytes   uint64 `json:"bytes"`
	// Signer is the ID of the signing key, if any. The signature is part of the state.
	Signer string `json:"signer,omitempty"`
	// Missing means that the content was unavailable when the archive was written.
	Missing bool `json:"missing"`
}

// String returns the module, version and abbreviated digest.
func (b Bundle) String() string { return fmt.Sprintf("%s %s (%.19s)", b.Module, b.Version, b.Digest) }

// MissingBundles names the bundles whose content the archive lacks.
func (m Meta) MissingBundles() []string {
	var names []string
	for _, b := range m.Bundles {
		if b.Missing {
			names = append(names, b.String())
		}
	}
	return names
}

func describeBundle(row *commandv1.BundleRow, content []byte) Bundle {
	return Bundle{
		Module: row.GetModule(), Version: row.GetVersion(), Digest: row.GetDigest(), Bytes: row.GetSize(),
		Signer: row.GetSigner(), Missing: len(content) == 0,
	}
}

func bundleName(row *commandv1.BundleRow) string {
	return "bundles/" + strings.TrimPrefix(row.GetDigest(), "sha256:")
}

func writeBundles(out *tar.Writer, root *fsm.Root, read func(digest string) ([]byte, error)) ([]Bundle, error) {
	var bundles []Bundle
	for row := range root.Bundles {
		content, err := read(row.GetDigest())
		if err == nil {
			err = writeFile(out, bundleName(row), content)
		}
		if err != nil {
			return nil, err
		}
		bundles = append(bundles, describeBundle(row, content))
	}
	return bundles, nil
}

func readBundles(in *tarReader, root *fsm.Root, visit func(Bundle, []byte) error) ([]Bundle, error) {
	var bundles []Bundle
	for row := range root.Bundles {
		content, err := in.file(bundleName(row), modbundle.MaxSize)
		if err != nil {
			return nil, err
		}
		b := describeBundle(row, content)
		if !b.Missing && modbundle.DigestOf(content).String() != b.Digest {
			return nil, fmt.Errorf("%w: bundle %s does not match its digest", ErrDamaged, b)
		}
		if err := visit(b, content); err != nil {
			return nil, err
		}
		bundles = append(bundles, b)
	}
	return bundles, nil
}
