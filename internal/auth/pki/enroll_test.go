package pki

import (
	"crypto/x509"
	"testing"
	"time"

	"trivet/internal/errs"
)

func enrollServer(t *testing.T, ca *CA, now time.Time) *Source {
	t.Helper()
	return sourceAt(issue(t, ca, RoleServer, "s1", 50*24*time.Hour), now)
}

func TestEnrollmentNeedsNoCertificate(t *testing.T) {
	t.Parallel()
	ca, foreign := newTestCA(t, "prod"), newTestCA(t, "prod")
	server := ServerConfig(enrollServer(t, ca, testNow), Policy{ALPN: []string{"h2", ALPNEnroll}, Roles: Roles()})
	clock := func() time.Time { return testNow }
	got := handshake(t, server, EnrollConfig(RootHash(ca.Root()), clock))
	if got.serverErr != nil || got.clientErr != nil || got.server.NegotiatedProtocol != ALPNEnroll {
		t.Fatalf("got %+v", got)
	}
	if _, err := PeerID(got.server); errs.Reason(err) != ReasonNoIdentity {
		t.Errorf("PeerID() = %v, want ReasonNoIdentity", err)
	}
	got = handshake(t, server, EnrollConfig(RootHash(foreign.Root()), clock))
	if errs.Reason(got.clientErr) != ReasonForeignCA {
		t.Errorf("another cluster's token: %v, want %s", got.clientErr, ReasonForeignCA)
	}
	late := func() time.Time { return testNow.AddDate(0, 2, 0) }
	if got = handshake(t, server, EnrollConfig(RootHash(ca.Root()), late)); errs.Reason(got.clientErr) != ReasonExpired {
		t.Errorf("expired server certificate: %v, want %s", got.clientErr, ReasonExpired)
	}
	// Anonymous access requires ALPNEnroll, and the policy must list it.
	conf := EnrollConfig(RootHash(ca.Root()), clock)
	conf.NextProtos = []string{"h2"}
	if got = handshake(t, server, conf); got.serverErr == nil {
		t.Error("server accepted an anonymous peer over h2")
	}
	noEnroll := ServerConfig(enrollServer(t, ca, testNow), Policy{ALPN: []string{"h2"}, Roles: Roles()})
	if got = handshake(t, noEnroll, EnrollConfig(RootHash(ca.Root()), clock)); got.serverErr == nil {
		t.Error("server without ALPNEnroll accepted an anonymous peer")
	}
}

func TestEnrollmentRequiresServerRole(t *testing.T) {
	t.Parallel()
	ca := newTestCA(t, "prod")
	node := sourceAt(issue(t, ca, RoleNode, "n1", time.Hour), testNow)
	server := ServerConfig(node, Policy{ALPN: []string{ALPNEnroll}, Roles: Roles()})
	got := handshake(t, server, EnrollConfig(RootHash(ca.Root()), func() time.Time { return testNow }))
	if errs.Reason(got.clientErr) != ReasonWrongRole {
		t.Errorf("node impersonating a server: %v, want %s", got.clientErr, ReasonWrongRole)
	}
}

// A certificate that expired within its refresh window is accepted only for
// enrollment.
func TestRenewalAuthentication(t *testing.T) {
	t.Parallel()
	ca, foreign := newTestCA(t, "prod"), newTestCA(t, "prod")
	const day = 24 * time.Hour
	now := testNow.Add(40 * day)
	leaf := func(role Role, expiredFor time.Duration) *Credentials {
		return issue(t, ca, role, "x", now.Sub(testNow)-expiredFor)
	}
	uri := "spiffe://prod/client/x"
	cases := []struct {
		name         string
		b            *Credentials
		enrollReason string // empty if accepted
		h2           bool
	}{
		{"valid", leaf(RoleClient, -time.Hour), "", true},
		{"client, 34 d", leaf(RoleClient, 34*day), "", false},
		{"client, 36 d", leaf(RoleClient, 36*day), ReasonExpired, false},
		{"viewer, 34 d", leaf(RoleViewer, 34*day), "", false},
		{"operator, 34 d", leaf(RoleOperator, 34*day), "", false},
		{"operator, 36 d", leaf(RoleOperator, 36*day), ReasonExpired, false},
		{"debug, a minute", leaf(RoleDebug, time.Minute), ReasonExpired, false},
		{"node, 34 d", leaf(RoleNode, 34*day), "", false},
		{"node, 36 d", leaf(RoleNode, 36*day), ReasonExpired, false},
		{"agent, 34 d", leaf(RoleAgent, 34*day), "", false},
		{"server, 34 d", leaf(RoleServer, 34*day), "", false},
		{"not yet valid", forge(t, ca, ca, forged{uris: []string{uri}, notBefore: now.Add(time.Hour), notAfter: now.Add(2 * time.Hour)}), "", false},
		{"debug, not yet valid", forge(t, ca, ca, forged{
			uris: []string{"spiffe://prod/debug/x"}, notBefore: now.Add(time.Hour), notAfter: now.Add(2 * time.Hour),
		}), ReasonNotYetValid, false},
		{"foreign CA, not yet valid", forge(t, foreign, ca, forged{
			uris: []string{uri}, notBefore: now.Add(time.Hour), notAfter: now.Add(2 * time.Hour),
		}), ReasonForeignCA, false},
		{"foreign CA", forge(t, foreign, ca, forged{uris: []string{uri}, notAfter: now.Add(time.Hour)}), ReasonForeignCA, false},
		{"foreign CA, expired", forge(t, foreign, ca, forged{uris: []string{uri}, notAfter: now.Add(-time.Hour)}), ReasonForeignCA, false},
		{"self-signed", forge(t, ca, ca, forged{uris: []string{uri}, notAfter: now.Add(time.Hour), selfSigned: true}), ReasonForeignCA, false},
		{"no name", forge(t, ca, ca, forged{notAfter: now.Add(time.Hour)}), ReasonNoIdentity, false},
		{"two names", forge(t, ca, ca, forged{uris: []string{uri, "spiffe://prod/operator/x"}, notAfter: now.Add(time.Hour)}), ReasonNoIdentity, false},
		{"wrong name", forge(t, ca, ca, forged{uris: []string{"https://prod/client/x"}, notAfter: now.Add(time.Hour)}), ReasonNoIdentity, false},
		{"unknown role", forge(t, ca, ca, forged{uris: []string{"spiffe://prod/king/x"}, notAfter: now.Add(time.Hour)}), ReasonNoIdentity, false},
		{"another cluster", forge(t, ca, ca, forged{uris: []string{"spiffe://test/client/x"}, notAfter: now.Add(time.Hour)}), ReasonWrongCluster, false},
		{"wrong usage", forge(t, ca, ca, forged{
			uris: []string{uri}, notAfter: now.Add(time.Hour), usage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
		}), ReasonWrongUsage, false},
		{"a CA", forge(t, ca, ca, forged{uris: []string{uri}, notAfter: now.Add(time.Hour), isCA: true}), ReasonInvalid, false},
	}
	server := ServerConfig(enrollServer(t, ca, now), Policy{ALPN: []string{"h2", ALPNEnroll}, Roles: Roles()})
	for _, c := range cases {
		t.Run(c.name, func(t *testing.T) {
			src := sourceAt(c.b, now)
			got := handshake(t, server, ClientConfig(src, Policy{ALPN: []string{ALPNEnroll}}))
			if errs.Reason(ExplainHandshake(got.serverErr, src)) != c.enrollReason {
				t.Errorf("renew: %v, want %q", got.serverErr, c.enrollReason)
			}
			if c.enrollReason == "" && !got.server.PeerCertificates[0].Equal(c.b.Leaf()) {
				t.Error("server saw the wrong peer certificate")
			}
			got = handshake(t, server, ClientConfig(src, Policy{ALPN: []string{"h2"}}))
			if (got.serverErr == nil) != c.h2 {
				t.Errorf("h2: %v", got.serverErr)
			}
		})
	}
}
