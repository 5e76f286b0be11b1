//go:build linux

package carrierapi

import (
	"testing"
	"time"

	"trivet/cluster/auth/roles"
	"trivet/internal/auth/pki"
	"trivet/internal/auth/ticket"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/test/kit/errtest"
	"trivet/tunnel/carrier"
)

// A denial would reach the user, although another server may have the right time.
func TestGrantExpiredAtServerIsUnavailable(t *testing.T) {
	keys := ticket.Derive([]byte("key"))
	s := &Service{cfg: Config{HasLeader: func() bool { return true }, Keys: func(time.Time) ticket.Keys { return keys }}}
	g := ticket.PodGrant{Node: "a", Verbs: []string{carrier.VerbEnv}, Expires: time.Now().Add(-time.Hour)}
	g.Seal = keys.Seal(g, "alice")
	stream := &carrierv1.PodStream{Grant: ticket.MintPodGrant(keys.GrantKeys("a")[0], g), Action: new(carrierv1.PodStream_Environment)}
	ctx := roles.WithCaller(t.Context(), pki.ID{Role: pki.RoleNode, Name: "a"})
	for user, want := range map[string]string{"alice": "UNAVAILABLE: server's clock", "mallory": "PERMISSION_DENIED: invalid pod grant"} {
		if _, err := s.AdmitPodStream(ctx, &carrierv1.AdmitPodStreamRequest{Stream: stream, User: user}); !errtest.Is(err, want) {
			t.Errorf("%s: error = %v, want %s", user, err, want)
		}
	}
}
