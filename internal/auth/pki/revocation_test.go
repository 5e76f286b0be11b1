package pki

import (
	"testing"
	"time"

	"trivet/internal/errs"
)

func TestDistrust(t *testing.T) {
	ca := newTestCA(t, "prod")
	cutoff := testNow.Add(time.Minute).UnixNano()
	olga := Fingerprint([]byte("spiffe://prod/operator/olga"))
	repaired := Distrust{Cutoff: cutoff, Operator: olga, OperatorCutoff: 7}
	first, second := Distrust{Cutoff: cutoff, Founding: true, SparesOffline: true}, Distrust{Cutoff: cutoff, Founding: true}
	for _, tt := range []struct {
		name       string
		users      Distrust
		role       Role
		who        string
		generation *int64 // nil if issued offline
		revoked    bool
	}{
		{"client", repaired, RoleClient, "alice", new(int64(0)), true},
		{"client who has logged in again", repaired, RoleClient, "alice", &cutoff, false},
		{"offline client", repaired, RoleClient, "alice", nil, true},
		{"viewer", repaired, RoleViewer, "vera", new(int64(0)), true},
		{"debug", repaired, RoleDebug, "dan", new(int64(0)), true},
		{"another operator", repaired, RoleOperator, "oscar", nil, true},
		{"the operator", repaired, RoleOperator, "olga", new(int64(7)), false},
		{"the operator's stolen laptop", repaired, RoleOperator, "olga", new(int64(6)), true},
		{"client with the operator's name", repaired, RoleClient, "olga", new(int64(7)), true},
		{"node", repaired, RoleNode, "n", new(int64(0)), false},
		{"server", repaired, RoleServer, "s", nil, false},
		{"first servers: offline client", first, RoleClient, "alice", nil, false},
		{"first servers: enrolled elsewhere", first, RoleViewer, "vera", new(int64(0)), true},
		{"second servers: offline client", second, RoleClient, "alice", nil, true},
		{"second servers: any operator", second, RoleOperator, "oscar", new(int64(0)), false},
	} {
		creds, err := ca.Issue(Template{ID: ID{"prod", tt.role, tt.who}, Cutoff: tt.generation}, testNow)
		if err != nil {
			t.Fatal(err)
		}
		if err := (&Revocations{Users: tt.users}).Check(creds.chain); (errs.Reason(err) == ReasonRevoked) != tt.revoked {
			t.Errorf("%s: Check() = %v, want revoked: %t", tt.name, err, tt.revoked)
		}
	}
}

func TestFinalCertificateIsNotRenewed(t *testing.T) {
	ca := newTestCA(t, "prod")
	server := issue(t, ca, RoleServer, "s", 24*time.Hour)
	for _, final := range []bool{false, true} {
		creds, err := ca.Issue(Template{ID: ID{"prod", RoleClient, "temp"}, TTL: time.Minute, Final: final}, testNow)
		if err != nil {
			t.Fatal(err)
		}
		err = verifyRenewing(creds.chain, server, testNow.Add(time.Hour))
		if Renewable(creds.Leaf()) == final || (err != nil) != final {
			t.Errorf("final: %t: Renewable() = %t, and a renewal after the end gives %v", final, Renewable(creds.Leaf()), err)
		}
	}
}
