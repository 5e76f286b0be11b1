// Package provision creates a cluster's CA and the initial credentials of its
// servers, nodes, clients and operators.
package provision

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"trivet/internal/auth/pki"
)

// Subdirectories of Options.Dir.
const (
	CADir       = "ca"
	ServersDir  = "servers"
	NodesDir    = "nodes"
	ClientsDir  = "clients"
	OperatorDir = "operators"
)

// Options configures [Init].
type Options struct {
	// Dir is the output directory. Names that already have usable credentials are skipped.
	Dir string
	// Cluster is the cluster name used in all identities.
	Cluster string
	// Servers, Nodes, Clients and Operators list the names to issue credentials for.
	Servers, Nodes, Clients, Operators []string
	// TTL is the lifetime of the leaf certificates, unless the root expires sooner.
	TTL time.Duration
	// Final makes TTL final for the clients. The other roles renew, because the cluster would stop without them.
	Final bool
}

// Issued describes a credentials directory written by [Init].
type Issued struct {
	ID       pki.ID
	Dir      string
	NotAfter time.Time
}

// Init creates the CA and the requested credentials. It reuses an existing CA of
// the same cluster, so names can be added later, and renews its root as [pki.RenewCA] does.
// It replaces the credentials that the CA supersedes. Servers also receive the keyring
// and the sealed issuing CA.
func Init(o Options, now time.Time) ([]Issued, error) {
	ca, err := openCA(o, now)
	if err != nil {
		return nil, err
	}
	keys, err := openKeys(filepath.Join(o.Dir, CADir), ca)
	if err != nil {
		return nil, err
	}
	if err := keys.repair(filepath.Join(o.Dir, ServersDir)); err != nil {
		return nil, err
	}
	var issued []Issued
	for _, group := range []struct {
		role  pki.Role
		dir   string
		names []string
	}{
		{pki.RoleServer, ServersDir, o.Servers},
		{pki.RoleNode, NodesDir, o.Nodes},
		{pki.RoleClient, ClientsDir, o.Clients},
		{pki.RoleOperator, OperatorDir, o.Operators},
	} {
		for _, name := range group.names {
			id := pki.ID{Cluster: o.Cluster, Role: group.role, Name: name}
			dir := filepath.Join(o.Dir, group.dir, name)
			if !needsCredentials(dir, ca, now) {
				continue
			}
			b, err := ca.Issue(o.template(id, ca, now), now)
			if err != nil {
				return issued, fmt.Errorf("issue %s: %w", id, err)
			}
			if err := writeCredentials(dir, b, group.role, keys); err != nil {
				return issued, err
			}
			issued = append(issued, Issued{ID: id, Dir: dir, NotAfter: b.Leaf().NotAfter})
		}
	}
	return issued, o.recordServers(issued, now)
}

func (o Options) template(id pki.ID, ca *pki.CA, now time.Time) pki.Template {
	return pki.Template{ID: id, TTL: min(o.TTL, ca.NotAfter().Sub(now)), Final: o.Final && id.Role == pki.RoleClient}
}

func exists(dir string) bool {
	_, err := os.Stat(filepath.Join(dir, pki.ChainFile))
	return err == nil
}

// needsCredentials reports whether to create or replace the credentials in dir. Credentials that are damaged
// or come from another CA are left to the user, because their keys cannot be recovered.
func needsCredentials(dir string, ca *pki.CA, now time.Time) bool {
	if !exists(dir) {
		return true
	}
	creds, err := pki.LoadCredentials(dir)
	if err != nil {
		// A node that uses dir in place renews them as root, which hides their dates.
		return errors.Is(err, fs.ErrPermission)
	}
	return ca.Supersedes(creds, now)
}

// writeCredentials fills the credentials directory of an identity. Only a server receives the keys.
func writeCredentials(dir string, creds *pki.Credentials, role pki.Role, keys serverKeys) error {
	write := creds.Write
	if exists(dir) {
		write = creds.Replace
	}
	if err := write(dir); err != nil || role != pki.RoleServer {
		return err
	}
	return keys.write(dir)
}

func openCA(o Options, now time.Time) (*pki.CA, error) {
	dir := filepath.Join(o.Dir, CADir)
	if _, err := os.Stat(dir); err != nil {
		return pki.InitCA(dir, o.Cluster, now)
	}
	ca, err := pki.RenewCA(dir, now)
	if err != nil {
		return nil, err
	}
	if ca.Cluster != o.Cluster {
		return nil, fmt.Errorf("the CA in %s belongs to cluster %q, not %q; choose another --dir", dir, ca.Cluster, o.Cluster)
	}
	return ca, nil
}
