package pki

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"trivet/internal/errs"
	"trivet/test/kit/errtest"
)

func newTestRoot(t *testing.T) (*Root, *CA) {
	t.Helper()
	root, err := NewRoot("prod", testNow)
	if err != nil {
		t.Fatal(err)
	}
	ca, err := root.NewCA(testNow)
	if err != nil {
		t.Fatal(err)
	}
	return root, ca
}

func TestRenewCA(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		age              time.Duration
		offline, renewed bool
		err              string
	}{
		"not due":          {age: RootTTL - RootRenewal - time.Hour},
		"due":              {age: RootTTL - RootRenewal + time.Hour, renewed: true},
		"expired":          {age: 2 * RootTTL, renewed: true},
		"due, offline":     {age: RootTTL - time.Hour, offline: true},
		"expired, offline": {age: RootTTL + time.Hour, offline: true, err: "NOT_FOUND: root.key"},
	} {
		dir := t.TempDir()
		old, err := InitCA(dir, "prod", testNow)
		if err == nil && tt.offline {
			err = os.Remove(filepath.Join(dir, caRootKey))
		}
		if err != nil {
			t.Fatal(err)
		}
		now, want := testNow.Add(tt.age), old.NotAfter()
		if tt.renewed {
			want = now.Add(RootTTL)
		}
		if _, err := RenewCA(dir, now); !errtest.Is(err, tt.err) {
			t.Errorf("%s: RenewCA() = %v, want %q", name, err, tt.err)
		}
		if ca, err := LoadCA(dir); err != nil || !ca.NotAfter().Equal(want) || !Renews(ca.root, old.root) || !ca.issuing.Equal(old.issuing) {
			t.Errorf("%s: want the same keys until %s (error %v)", name, want, err)
		}
	}
}

// Processes get a renewed root at different times, and one that is away may miss the expiry of the old root.
func TestOldAndRenewedRoots(t *testing.T) {
	t.Parallel()
	const day = 24 * time.Hour
	root, old := newTestRoot(t)
	renewal := old.NotAfter().Add(-10 * day)
	next, err := root.Renew(renewal)
	if err != nil {
		t.Fatal(err)
	}
	renewed := *old
	renewed.root = next.cert
	foreign, err := InitCA(t.TempDir(), "prod", renewal)
	if err != nil {
		t.Fatal(err)
	}
	source := func(ca *CA, role Role, issued, now time.Time) *Source {
		creds, err := ca.Issue(Template{ID: ID{"prod", role, "x"}}, issued)
		if err != nil {
			t.Fatal(err)
		}
		return sourceAt(creds, now)
	}
	later := renewal.Add(30 * day)
	for name, tt := range map[string]struct {
		server, client *CA
		now            time.Time
		alpn, want     string
	}{
		"old client":            {&renewed, old, renewal, "h2", ""},
		"old client renews":     {&renewed, old, renewal, ALPNEnroll, ""},
		"old server":            {old, &renewed, renewal, "h2", ""},
		"old server renews":     {old, &renewed, renewal, ALPNEnroll, ""},
		"expired root renews":   {&renewed, old, later, ALPNEnroll, ""},
		"expired root, no more": {&renewed, old, later, "h2", ReasonInvalid},
		"root with another key": {foreign, old, later, ALPNEnroll, ReasonForeignCA},
	} {
		server := ServerConfig(source(tt.server, RoleServer, tt.now, tt.now), Policy{ALPN: []string{"h2", ALPNEnroll}, Roles: Roles()})
		got := handshake(t, server, ClientConfig(source(tt.client, RoleNode, renewal, tt.now), Policy{ALPN: []string{tt.alpn}}))
		if errs.Reason(got.clientErr) != tt.want {
			t.Errorf("%s: %v (%s), want %q", name, got.clientErr, errs.Reason(got.clientErr), tt.want)
		}
	}
	creds := source(old, RoleNode, renewal, later).Credentials()
	if hint := errs.From(creds.ValidAt(later)).Hint; !strings.Contains(hint, RootHint) {
		t.Errorf("the hint does not name the root: %s", hint)
	}
	if old.Supersedes(creds, renewal) || !renewed.Supersedes(creds, renewal) || foreign.Supersedes(creds, later) {
		t.Error("only the renewed root should supersede the credentials")
	}
}
