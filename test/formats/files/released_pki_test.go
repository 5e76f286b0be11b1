//go:build linux

package files

import (
	"os"
	"path/filepath"
	"testing"

	"trivet/internal/auth/pki"
	"trivet/internal/auth/provision"
	"trivet/internal/auth/seal"
	ft "trivet/test/kit/formattest"
	_ "trivet/test/kit/strict"
)

func readFile(path ...string) []byte { return ft.Must(os.ReadFile(filepath.Join(path...))) }

func TestReleasedPKI(t *testing.T) {
	ft.Run(t, "pki", func(t *testing.T, dir string) {
		ft.Trivet(t, "admin", "ca", "init", "prod", "server/server-1", "node/node-1", "client/dana", "operator/olga", "--dir", dir)
	}, func(_ *testing.T, dir string) any {
		caDir, server := filepath.Join(dir, "ca"), filepath.Join(dir, "servers/server-1")
		ca := ft.Must(pki.LoadCA(caDir))
		rootCert, rootKey, err := ft.Must(pki.ParseRoot(ca.RootPEM(), readFile(caDir, "root.key"))).PEM()
		ft.Check(err)
		sealed := ft.Must(provision.DecodeSealedCA(readFile(server, provision.IssuingFile)))
		content := map[string]any{
			"root": string(rootCert) + string(rootKey), "issuing": describeCA(ca), "keyring": string(ft.Must(seal.Load(caDir)).Encode()),
			"sealedID": sealed.ID, "sealed": describeCA(ft.Must(sealed.Open(ft.Must(seal.Load(server)), ca.RootPEM()))),
		}
		for _, name := range []string{"servers/server-1", "nodes/node-1", "clients/dana", "operators/olga"} {
			content[name] = readCredentials(filepath.Join(dir, name))
		}
		return content
	})
}

func describeCA(ca *pki.CA) any {
	cert, key, err := ca.IssuingPEM()
	ft.Check(err)
	return []string{ca.Cluster, string(cert), string(key)}
}

// readCredentials leaves out the key, which is checked against the leaf.
func readCredentials(dir string) any {
	src := ft.Must(pki.OpenSource(dir))
	c := src.Credentials()
	ft.Check(c.ValidAt(c.NotAfter))
	return map[string]any{
		"id": c.ID.String(), "from": c.NotBefore, "until": c.NotAfter, "revocations": src.Revocations(),
		"chain": pki.Fingerprint(c.ChainPEM()), "roots": pki.Fingerprint(c.RootPEM()),
	}
}
