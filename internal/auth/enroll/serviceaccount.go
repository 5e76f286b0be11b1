package enroll

import (
	"bytes"
	"context"
	"os"
	"time"

	"trivet/internal/auth/pki"
)

// A ServiceAccount names the files with which a node on Kubernetes enrolls.
type ServiceAccount struct {
	TokenFile string `json:"tokenFile" doc:"Absolute path of a projected ServiceAccount token."`
	CAFile    string `json:"caFile" doc:"Absolute path of trivet's root certificate in PEM."`
}

// Enroll obtains credentials for the node r.Name, unless the credentials in dir are valid and
// match the name and the CA. It retries transient errors until ctx is done. The kubelet
// replaces both files in time, so callers should bound ctx and call Enroll again.
func (s ServiceAccount) Enroll(ctx context.Context, dir string, r Request) error {
	root, err := os.ReadFile(s.CAFile)
	if err != nil {
		return err
	}
	rootHash, err := pki.HashRootPEM(root)
	if err != nil || hasCurrentCredentials(dir, r.Name, rootHash) {
		return err
	}
	token, err := os.ReadFile(s.TokenFile)
	if err != nil {
		return err
	}
	r.Token, r.Role = string(bytes.TrimSpace(token)), pki.RoleNode
	_, err = join(ctx, dir, rootHash, r)
	return err
}

func hasCurrentCredentials(dir, name string, rootHash []byte) bool {
	src, err := pki.OpenSource(dir)
	if err != nil || src.IsRevoked() {
		return false
	}
	creds := src.Credentials()
	stored, err := pki.HashRootPEM(creds.RootPEM())
	return err == nil && bytes.Equal(stored, rootHash) && creds.ID.Name == name && creds.ValidAt(time.Now()) == nil
}
