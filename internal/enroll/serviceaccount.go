package enroll

import (
	"bytes"
	"context"
	"os"
	"time"

	"trivet/internal/pki"
)

// A ServiceAccount names the files with which a node on Kubernetes enrolls.
type ServiceAccount struct {
	// TokenFile holds a projected ServiceAccount token.
	TokenFile string `json:"tokenFile"`
	// CAFile holds trivet's root certificate in PEM.
	CAFile string `json:"caFile"`
}

// Enroll obtains credentials for the named node, unless those in dir are unexpired and
// match the name and the CA. It retries transient errors until ctx is done. The kubelet
// replaces both files in time, so callers should bound ctx and call Enroll again.
func (s ServiceAccount) Enroll(ctx context.Context, dir, name string, servers []string) error {
	root, err := os.ReadFile(s.CAFile)
	if err != nil {
		return err
	}
	rootHash, err := pki.HashRootPEM(root)
	if err != nil || hasCurrentCredentials(dir, name, rootHash) {
		return err
	}
	token, err := os.ReadFile(s.TokenFile)
	if err != nil {
		return err
	}
	_, err = join(ctx, dir, rootHash, Request{Token: string(bytes.TrimSpace(token)), Role: pki.RoleNode, Name: name, Servers: servers})
	return err
}

func hasCurrentCredentials(dir, name string, rootHash []byte) bool {
	creds, err := pki.LoadCredentials(dir)
	if err != nil {
		return false
	}
	stored, err := pki.HashRootPEM(creds.RootPEM())
	return err == nil && bytes.Equal(stored, rootHash) && creds.ID.Name == name && creds.ValidAt(time.Now()) == nil
}
