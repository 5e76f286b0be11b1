//go:build linux

package engine

import (
	"bytes"
	"context"
	"crypto/sha256"
	"testing"

	commandv1 "trivet/proto/trivet/command/v1"
)

// fakeSecrets seals a configuration value with a new key each time.
type fakeSecrets struct{ key byte }

func (h *fakeSecrets) Digest(data []byte) []byte {
	sum := sha256.Sum256(append([]byte("keyed"), data...))
	return sum[:]
}

func (h *fakeSecrets) Seal(cmd *commandv1.Command) {
	h.key++
	cmd.Op = &commandv1.Command_PutConfig{PutConfig: &commandv1.PutConfig{Key: cmd.GetPutConfig().GetKey(), Value: []byte{h.key}}}
}

// Secrets never reach the log, and a retry has the same digest despite a different
// key.
func TestSecretsAreSealedAfterTheDigest(t *testing.T) {
	withFixture(t, func(t *testing.T, r *fixture) {
		r.cfg.Secrets = new(fakeSecrets)
		r.setLeader("self")
		r.propose = func(_ context.Context, _ []*commandv1.Command) ([]*commandv1.Result, error) {
			return []*commandv1.Result{{}}, nil
		}
		for range 2 {
			op := &commandv1.Command{Op: &commandv1.Command_PutConfig{PutConfig: &commandv1.PutConfig{Key: "k", Value: []byte("secret")}}}
			if _, err := r.Propose(t.Context(), "x", &Request{Writer: "w", Number: 1, Lowest: 1}, op); err != nil {
				t.Fatal(err)
			}
		}
		if len(r.proposed) != 2 {
			t.Fatalf("%d commands were proposed", len(r.proposed))
		}
		a, b := r.proposed[0], r.proposed[1]
		if string(a.GetPutConfig().GetValue()) == "secret" || bytes.Equal(a.GetPutConfig().GetValue(), b.GetPutConfig().GetValue()) {
			t.Errorf("proposed %q and %q", a.GetPutConfig().GetValue(), b.GetPutConfig().GetValue())
		}
		if !bytes.Equal(a.GetRequestId().GetPayloadDigest(), b.GetRequestId().GetPayloadDigest()) {
			t.Error("the same command has two digests")
		}
		plain, err := new(Engine).payloadDigest(&commandv1.Command{
			Version: a.GetVersion(), Op: &commandv1.Command_PutConfig{PutConfig: &commandv1.PutConfig{Key: "k", Value: []byte("secret")}},
		})
		if err != nil || bytes.Equal(plain, a.GetRequestId().GetPayloadDigest()) {
			t.Errorf("digest is not keyed (err = %v)", err)
		}
	})
}
