//go:build linux

package bootstrap

import (
	"testing"
	"testing/synctest"

	ft "trivet/test/kit/formattest"
)

// A server's volume has a copy of the Secret's data.
func TestReleasedSecret(t *testing.T) {
	ft.Run(t, "secret", func(_ *testing.T, dir string) {
		ft.Check(ft.Must(generateKeys("prod")).save(dir))
	}, func(t *testing.T, dir string) (content any) {
		// The bubble's clock is in the year 2000, when no root is due for renewal.
		synctest.Test(t, func(t *testing.T) {
			in := ft.Must(Open(t.Context(), Config{DataDir: dir}))
			cert, key, err := in.keys.root.PEM()
			ft.Check(err)
			src, _, err := in.IssueCredentials("server-1")
			ft.Check(err)
			content = []string{string(cert), string(key), string(in.Keyring().Encode()), src.Credentials().ID.String()}
		})
		return content
	})
}
