//go:build linux

package bootstrap

import (
	"testing"
	"testing/synctest"
	"time"

	"trivet/internal/auth/pki"
	"trivet/test/kit/errtest"
)

func TestNoRootUnderAnUnsetClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		if _, err := generateKeys("test"); !errtest.Is(err, "FAILED_PRECONDITION: the clock shows 2000-01-01") {
			t.Errorf("generateKeys() = %v, want a refusal", err)
		}
	})
}

func TestClusterNameCannotChange(t *testing.T) {
	dir := t.TempDir()
	k, err := generateKeys("prod")
	if err == nil {
		err = k.save(dir)
	}
	if err != nil {
		t.Fatal(err)
	}
	if _, err := Open(t.Context(), Config{DataDir: dir, Cluster: "prod"}); err != nil {
		t.Errorf("Open with the same name: %v", err)
	}
	if _, err := Open(t.Context(), Config{DataDir: dir, Cluster: "other"}); !errtest.Is(err, "FAILED_PRECONDITION: clusterName is other") {
		t.Errorf("Open with another name = %v, want a refusal", err)
	}
}

func TestStartRenewsTheRoot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		time.Sleep(time.Until(time.Date(earliestYear, time.June, 1, 0, 0, 0, 0, time.UTC)))
		first, err := generateKeys("test")
		if err != nil {
			t.Fatal(err)
		}
		// start returns a server, and what it leaves in the ConfigMap.
		start := func(published string) (*keys, string) {
			k, err := parseKeys("the Secret", first.data)
			if err == nil {
				published, err = k.chooseRoot(published)
			}
			if err == nil {
				_, _, err = (&Installation{keys: k}).IssueCredentials("s")
			}
			if err != nil {
				t.Fatal(err)
			}
			return k, published
		}
		_, original := start("")
		if original != string(first.data[keyRootCert]) {
			t.Error("a new root was renewed")
		}
		time.Sleep(pki.RootTTL + time.Hour)
		second, renewed := start(original)
		time.Sleep(time.Minute)
		_, latest := start(renewed)
		if renewed == original {
			t.Error("the expired root is still published")
		}
		for _, k := range []*keys{first, second} {
			if got, err := k.chooseRoot(latest); err != nil || got != latest {
				t.Errorf("a server that started earlier replaces the latest root (error %v)", err)
			}
		}
	})
}
