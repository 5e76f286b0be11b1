package client

import (
	"os"
	"path/filepath"
	"regexp"
	"sync"
	"testing"
	"time"

	"trivet/internal/auth/pki"
)

func TestKey(t *testing.T) {
	t.Parallel()
	ca, err := pki.InitCA(filepath.Join(t.TempDir(), "ca"), "test", time.Now())
	if err != nil {
		t.Fatal(err)
	}
	// Each call issues a new certificate, as a renewal does.
	key := func(user string, env ...string) string {
		dir := filepath.Join(t.TempDir(), "credentials")
		creds, err := ca.Issue(pki.Template{ID: pki.ID{Cluster: "test", Role: pki.RoleClient, Name: user}}, time.Now())
		if err == nil {
			err = creds.Write(dir)
		}
		if err != nil {
			t.Error(err)
		}
		key, err := Context{Credentials: dir, getenv: fakeEnv(env...)}.Key(t.Context())
		if err != nil {
			t.Error(err)
		}
		return key
	}
	home := t.TempDir()
	var first [4]string
	var wg sync.WaitGroup
	for i := range first {
		wg.Go(func() { first[i] = key("Alice.Smith", "HOME", home) })
	}
	wg.Wait()
	alice := key("Alice.Smith", "HOME", home)
	if first != [4]string{alice, alice, alice, alice} || !regexp.MustCompile(`^alice-[a-z2-7]{12}$`).MatchString(alice) {
		t.Errorf("the keys of one user are %q, and then %q", first, alice)
	}
	if key("Alice.Jones", "HOME", home) == alice || key("Alice.Smith", "HOME", t.TempDir()) == alice {
		t.Errorf("another user or another home has the key %q too", alice)
	}

	// Not even root can create a file below a file.
	readOnly := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(readOnly, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if got := key("Alice.Smith", "HOME", home, "TRIVET_CONFIG", filepath.Join(readOnly, "context.yaml")); got != alice {
		t.Errorf("with a read-only context file, the key is %q, want %q", got, alice)
	}
	if a, b := key("Alice.Smith", "HOME", readOnly), key("Alice.Smith"); a != b || a == alice {
		t.Errorf("without a writable home, the keys of one process are %q and %q", a, b)
	}
}

func TestShortName(t *testing.T) {
	t.Parallel()
	for user, want := range map[string]string{
		"oidc:alice.smith@example.com": "alice", "system:serviceaccount:ci:runner": "runner",
		"https://issuer.example#bob": "bob", "éa": "", "abcdefghijklmnopqrstuvwxyz": "abcdefghijklmnop",
	} {
		if got := shortName.FindStringSubmatch(user)[1]; got != want {
			t.Errorf("the short name of %q is %q, want %q", user, got, want)
		}
	}
}
