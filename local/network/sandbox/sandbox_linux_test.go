package sandbox

import (
	"os"
	"testing"

	_ "trivet/test/kit/strict"
)

func TestMain(m *testing.M) {
	RunHelper()
	// The race detector would delay the exit of each helper by a second.
	must(0, os.Setenv("GORACE", os.Getenv("GORACE")+" atexit_sleep_ms=0"))
	os.Exit(m.Run())
}

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func TestRewriteNSSwitch(t *testing.T) {
	got := rewriteNSSwitch("passwd: files\n hosts: mdns4_minimal [NOTFOUND=return] resolve myhostname\ngroup: sss")
	if want := "hosts: files myhostname dns\npasswd: files\ngroup: sss"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
