package pki

import (
	"bytes"
	"strings"
	"testing"
	"time"
)

func TestTenantNames(t *testing.T) {
	t.Parallel()
	ca := newTestCA(t, "prod")
	announced := func(user string) string {
		creds, err := ca.Issue(Template{ID: ID{"prod", RoleClient, KubernetesName(user)}, Attributes: "{}"}, time.Now())
		if err != nil {
			t.Fatal(err)
		}
		name := ClientConfig(NewSource(creds), Policy{}).ServerName
		stranger, err := newKey()
		if err != nil {
			t.Fatal(err)
		}
		if bytes.Contains(creds.Leaf().Raw, []byte(name)) || openTenantName(creds.Leaf(), stranger) != "" {
			t.Errorf("the certificate of %s shows the name %q without its key", user, name)
		}
		return name
	}
	alice, shop := announced("alice"), announced("system:serviceaccount:shop:a")
	if other := announced("system:serviceaccount:shop:b"); other != shop || shop == alice {
		t.Errorf("two ServiceAccounts of a namespace have the names %q and %q, and alice has %q", shop, other, alice)
	}
	if !ca.IsTenantName(alice) || !ca.IsTenantName(shop) {
		t.Errorf("the CA does not recognize %q or %q", alice, shop)
	}
	if newTestCA(t, "prod").IsTenantName(alice) {
		t.Errorf("another CA recognizes %q", alice)
	}
	for _, forged := range []string{"", "x" + alice, alice + ".", strings.ToUpper(alice), shop[:24] + alice[24:]} {
		if ca.IsTenantName(forged) {
			t.Errorf("IsTenantName(%q) = true", forged)
		}
	}
}
