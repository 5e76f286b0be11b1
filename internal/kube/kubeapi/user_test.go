package kubeapi_test

import (
	"slices"
	"testing"

	authenticationv1 "k8s.io/api/authentication/v1"

	"trivet/internal/kube/kubeapi"
	_ "trivet/test/kit/strict"
)

// Caches, leases and rate limits use a User as a key.
func TestOrderDoesNotChangeUser(t *testing.T) {
	login := func(values ...string) kubeapi.User {
		before := slices.Clone(values)
		user := kubeapi.NewUser(authenticationv1.UserInfo{Username: "u", Groups: values, Extra: map[string]authenticationv1.ExtraValue{"roles": values}})
		if !slices.Equal(values, before) {
			t.Errorf("NewUser changed its argument from %q to %q", before, values)
		}
		return user
	}
	if a, b := login("dev", "ops"), login("ops", "dev", "ops"); a != b {
		t.Errorf("%s and %s differ", a, b)
	}
	if a, b := login("dev", "ops"), login("dev"); a == b {
		t.Errorf("%s equals a user with fewer groups", a)
	}
}

func TestSameGroups(t *testing.T) {
	const first = `{"uid":"1","groups":["ops","dev"]}`
	for next, want := range map[kubeapi.User]bool{
		`{"uid":"1","groups":["dev","ops"]}`:                      true,
		`{"uid":"1","groups":["dev","ops","dev"]}`:                true,
		`{"uid":"1","groups":["ops","dev"],"extra":{"id":["2"]}}`: true,
		`{"uid":"1","groups":["dev"]}`:                            false,
		`{"uid":"1","groups":["dev","ops","admin"]}`:              false,
		`{"uid":"2","groups":["ops","dev"]}`:                      false,
		``:                                                        false,
	} {
		if got := kubeapi.SameGroups(first, next); got != want {
			t.Errorf("SameGroups(%s, %s) = %t, want %t", first, next, got, want)
		}
	}
}
