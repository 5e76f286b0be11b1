package pki

import (
	"path/filepath"
	"testing"
	"time"

	"trivet/internal/errs"
	ft "trivet/test/kit/formattest"
	"trivet/test/kit/released"
)

// The first release made an issuing CA for one year, whose replacement needs a root key that is offline.
func TestIssuingCALastsAsLongAsItsRoot(t *testing.T) {
	ca := ft.Must(LoadCA(filepath.Join(ft.Copy(t, released.Commits()[0], "pki"), "ca")))
	if !HasOwnExpiry(ca.issuing) || HasOwnExpiry(ca.root) || HasOwnExpiry(newTestCA(t, "new").issuing) {
		t.Error("HasOwnExpiry must hold only for the old issuing CA")
	}
	for _, now := range []time.Time{ca.issuing.NotAfter.Add(24 * time.Hour), ca.root.NotAfter.Add(-time.Hour)} {
		source := func(role Role) *Source {
			creds := ft.Must(ca.Issue(Template{ID: ID{ca.Cluster, role, "a"}, TTL: time.Hour}, now))
			ft.Check(creds.ValidAt(now))
			return sourceAt(creds, now)
		}
		server, client := source(RoleServer), source(RoleClient)
		conf := ServerConfig(server, Policy{Roles: []Role{RoleClient}, ALPN: []string{ALPNEnroll}})
		for name, r := range map[string]handshakeResult{
			"call":       handshake(t, conf, ClientConfig(client, Policy{})),
			"renewal":    handshake(t, conf, ClientConfig(client, Policy{ALPN: []string{ALPNEnroll}})),
			"enrollment": handshake(t, conf, EnrollConfig(RootHash(ca.root), client.now)),
		} {
			if r.serverErr != nil || r.clientErr != nil {
				t.Errorf("%s on %s: server: %v, client: %v", name, now, r.serverErr, r.clientErr)
			}
		}
		ft.Check(server.SetRevocations((&Revocations{Issuers: []string{Fingerprint(ca.issuing.RawSubjectPublicKeyInfo)}}).Encode()))
		if err := handshake(t, conf, ClientConfig(client, Policy{})).serverErr; errs.Reason(err) != ReasonRevoked {
			t.Errorf("after the retirement: %v, want %s", err, ReasonRevoked)
		}
	}

	// The holder of an issuing key can date a leaf as it likes, but not beyond the root.
	end := ca.root.NotAfter
	late := forge(t, ca, ca, forged{notBefore: end.Add(-time.Hour), notAfter: end.Add(time.Hour)})
	if err := verifyChain(append(late.chain, ca.root), late.roots, late.Leaf().ExtKeyUsage[0], end.Add(time.Minute)); errs.Reason(err) != ReasonExpired {
		t.Errorf("after the root's end: %v, want %s", err, ReasonExpired)
	}
}
