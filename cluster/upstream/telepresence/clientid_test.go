//go:build linux

package telepresence

import (
	"strings"
	"testing"

	"github.com/google/uuid"

	"trivet/internal/auth/seal"
	_ "trivet/test/kit/strict"
)

func TestClientIDOwnership(t *testing.T) {
	ring, err := seal.New()
	if err != nil {
		t.Fatal(err)
	}
	otherRing, err := seal.New()
	if err != nil {
		t.Fatal(err)
	}
	s, otherCluster := New(Config{Digest: ring.Digest}), New(Config{Digest: otherRing.Digest})
	const alice, bob, install = "spiffe://c/client/alice", "spiffe://c/client/bob", "i"
	id := s.newClientID(alice, install)
	if u, err := uuid.Parse(id); err != nil || u.Version() != 4 || u.Variant() != uuid.RFC4122 {
		t.Errorf("%q is not a version 4 UUID: %v", id, err)
	}
	if s.newClientID(alice, install) == id {
		t.Error("newClientID returned a duplicate")
	}
	for name, c := range map[string]struct {
		s                  *Service
		id, owner, install string
		want               bool
	}{
		"owner":                {s, id, alice, install, true},
		"another owner":        {s, id, bob, install, false},
		"another installation": {s, id, alice, "j", false},
		"separator in owner":   {s, id, alice + "\x00", install, false},
		"another cluster":      {otherCluster, id, alice, install, false},
		"upper case":           {s, strings.ToUpper(id), alice, install, false},
		"with braces":          {s, "{" + id + "}", alice, install, false},
		"random UUID":          {s, uuid.NewString(), alice, install, false},
		"agent session":        {s, "agent:" + id, alice, install, false},
		"none":                 {s, "", alice, install, false},
	} {
		if got := c.s.isClientIDOf(c.id, c.owner, c.install); got != c.want {
			t.Errorf("%s: %v", name, got)
		}
	}
}
