package admin

import (
	"crypto/x509"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path/filepath"
	"time"

	"github.com/spf13/cobra"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/auth/pki"
	"trivet/internal/auth/seal"
	"trivet/internal/output/render"
	"trivet/internal/sys/fsutil"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// caView is the output form of a CA.
type caView struct {
	Cluster string   `json:"cluster"`
	Roots   []caCert `json:"roots"`
	Issuing []caCert `json:"issuing"`
	// SealKey is the active key. SealKeys lists all keys, oldest first.
	SealKey  string   `json:"sealKey,omitempty"`
	SealKeys []string `json:"sealKeys,omitempty"`
}

type caCert struct {
	// Hash is a prefix of the public key's SHA-256 hash. Enrollment tokens end with
	// the root's.
	Hash     string    `json:"hash"`
	Serial   string    `json:"serial"`
	NotAfter time.Time `json:"notAfter"`
	// OwnNotAfter is the end date in an issuing CA's certificate, if it has one. Only other programs enforce it.
	OwnNotAfter time.Time `json:"ownNotAfter,omitzero"`
	Active      bool      `json:"active,omitempty"`
	Retired     bool      `json:"retired,omitempty"`
}

func viewCACert(c *x509.Certificate, active bool) caCert {
	return caCert{Hash: hex.EncodeToString(pki.RootHash(c)), Serial: pki.Serial(c), NotAfter: c.NotAfter, Active: active}
}

func newShowCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "show",
		Short: "Show the CA certificates and seal keys",
		Args:  cli.NoArgs,
		RunE: a.WithAPI(func(q cli.Request) error {
			r, err := q.API.GetAuthority(q.Ctx, &operatorv1.GetAuthorityRequest{})
			if err != nil {
				return err
			}
			return printCA(a, viewCA(r))
		}),
	}
}

func viewCA(r *operatorv1.GetAuthorityResponse) caView {
	v := caView{Cluster: r.GetClusterName(), SealKey: r.GetSealKeyId(), SealKeys: r.GetSealKeyIds()}
	roots := pki.ListCertificates(r.GetRoots())
	for _, c := range roots {
		v.Roots = append(v.Roots, viewCACert(c, true))
	}
	for _, i := range r.GetIssuers() {
		for _, c := range pki.ListCertificates(i.GetCertificate()) {
			view := viewCACert(c, i.GetActive())
			view.Retired = i.GetRetired()
			if pki.HasOwnExpiry(c) {
				view.OwnNotAfter = c.NotAfter
			}
			for _, root := range roots {
				if c.CheckSignatureFrom(root) == nil {
					view.NotAfter = root.NotAfter // it lasts as long as its root
				}
			}
			v.Issuing = append(v.Issuing, view)
		}
	}
	return v
}

func (c caCert) describeUse() string {
	use := "verify only"
	if c.Active {
		use = "active"
	} else if c.Retired {
		return "retired"
	}
	if !c.OwnNotAfter.IsZero() {
		use += "; for other programs than trivet, until " + c.OwnNotAfter.Format(time.DateOnly)
	}
	return use
}

func printCA(a *cli.App, v caView) error {
	return render.Object(a.Printer(), v, func(w io.Writer) error {
		fmt.Fprintf(w, "cluster      %s\n", v.Cluster)
		for _, c := range v.Roots {
			fmt.Fprintf(w, "root         %s  expires %s\n", c.Hash, c.NotAfter.Format(time.DateOnly))
		}
		for _, c := range v.Issuing {
			fmt.Fprintf(w, "issuing CA   %s  expires %s  %s\n", c.Hash, c.NotAfter.Format(time.DateOnly), c.describeUse())
		}
		for _, k := range v.SealKeys {
			use := "decrypt only"
			if k == v.SealKey {
				use = "active"
			}
			fmt.Fprintf(w, "seal key     %s  %s\n", k, use)
		}
		return nil
	})
}

func newRotateCmd(a *cli.App) *cobra.Command {
	var dir string
	var sealKey bool
	req := new(operatorv1.RotateAuthorityRequest)
	cmd := &cobra.Command{
		Use:   "rotate {--dir DIR [--retire [CERTIFICATE...]] | --seal-key}",
		Short: "Rotate the issuing CA or the seal key",
		Long: `With --dir, sign a new issuing CA with the root key in DIR, and upload it to the
servers. An issuing CA lasts as long as the root, so this is never due. Earlier
issuing CAs and their certificates remain valid. If the rotation is interrupted,
run the command again.

If an issuing key was stolen, add --retire, and pass --server with the address
of a server that you still trust. This revokes all tokens and all earlier
certificates, except yours, the servers' and those in the CERTIFICATE files. It
also activates a new seal key, which cannot be recovered from the old ones, and
adds it to the keyring in DIR. On Kubernetes, replace a stolen key with a
restore instead; see "trivet admin snapshot restore --help".

The seal key encrypts secrets at rest. With --seal-key, the servers generate a
new one. They re-encrypt stored keys immediately. They re-encrypt a workload's
environment when it next changes. Old seal keys are kept for decryption.

Requires the operator role.`,
		Args: cobra.ArbitraryArgs,
		RunE: a.WithAPI(func(q cli.Request) error {
			switch {
			case (dir == "") == !sealKey:
				return render.Usagef("specify exactly one of --dir and --seal-key")
			case req.GetRetire() && sealKey:
				return render.Usagef("--retire requires --dir")
			case req.GetRetire() && len(a.Flags.Servers) == 0:
				// A thief can pose as any server at the stolen one's address.
				return render.Usagef("--retire requires --server, because the new key must not be sent to a stolen server").
					WithHint(`give the address of a server that you trust; on Kubernetes, see "A stolen server" in docs/guides/install.md`)
			case !req.GetRetire() && (req.GetForce() || len(q.Args) > 0):
				return render.Usagef("certificates to keep and --force require --retire")
			case sealKey:
				r, err := q.API.RotateAuthority(q.Ctx, &operatorv1.RotateAuthorityRequest{})
				if err != nil {
					return err
				}
				a.Printer().Notef("%s is now active", r.GetIssuer().GetId())
				return nil
			}
			return rotateIssuing(a, q, caDir(dir), req, q.Args)
		}),
	}
	cmd.Flags().StringVar(&dir, "dir", "", "CA `directory` that contains the root key")
	cmd.Flags().BoolVar(&sealKey, "seal-key", false, "Rotate the seal key")
	cmd.Flags().BoolVar(&req.Retire, "retire", false, "Revoke the earlier issuing CAs and their certificates")
	cmd.Flags().BoolVar(&req.Force, "force", false, "With --retire, proceed even if nodes or connected users lose access")
	return cmd
}

// rotateIssuing completes req with a new issuing CA and the files in keep, and sends it.
func rotateIssuing(a *cli.App, q cli.Request, dir string, req *operatorv1.RotateAuthorityRequest, keep []string) error {
	for _, path := range keep {
		data, err := fsutil.ReadText(path, fsutil.MaxTextBytes)
		if err != nil {
			return render.Usagef("certificate to keep: %v", err)
		}
		chain, err := pki.ParseChain(data)
		if err != nil {
			return render.Usagef("%s: %v", path, err)
		}
		req.Keep = append(req.Keep, chain[0].Raw)
	}
	next, err := pki.PrepareIssuing(dir, a.Now())
	if err != nil {
		return err
	}
	req.Certificate, req.Key, err = next.IssuingPEM()
	if err != nil {
		return err
	}
	r, err := q.API.RotateAuthority(q.Ctx, req)
	if err != nil {
		return err
	}
	if req.GetRetire() {
		if err := addSealKey(dir, seal.DeriveSecret(req.GetKey())); err != nil {
			return err
		}
	}
	// The directory switches to the new CA only after the cluster has accepted it.
	if err := pki.CommitIssuing(dir); err != nil {
		return err
	}
	a.Printer().Notef("%s is now active and expires %s", r.GetIssuer().GetId(), next.NotAfter().Format(time.DateOnly))
	if req.GetRetire() {
		a.Printer().Notef("earlier issuing CAs are retired; nodes and users that were not kept need new tokens")
		a.Printer().Notef("back up %s again; later snapshots need its new key", filepath.Join(dir, seal.FileName))
	}
	return nil
}

// addSealKey adds a key to the keyring in dir, creating it if necessary.
func addSealKey(dir string, secret []byte) error {
	ring, err := seal.Load(dir)
	if errors.Is(err, fs.ErrNotExist) {
		ring = new(seal.Keyring)
	} else if err != nil {
		return err
	}
	if ring, err = ring.With(secret); err != nil {
		return err
	}
	return ring.Save(dir)
}
