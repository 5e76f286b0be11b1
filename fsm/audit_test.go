package fsm

import (
	"strings"
	"testing"

	commandv1 "trivet/proto/trivet/command/v1"
)

func TestAuditOmitsSecrets(t *testing.T) {
	t.Parallel()
	const canary = "CANARY"
	r := newFixture(t, Options{})
	r.identity = "spiffe://c/operator/olga"
	for _, c := range []*commandv1.Command{
		cmdPutConfig("trivet/x", canary),
		{Op: &commandv1.Command_CreateToken{CreateToken: &commandv1.CreateToken{
			Id: "t", SecretHash: []byte(strings.Repeat(canary, 6))[:32], Role: "client", NameGlob: "*", Uses: 1, Ttl: 1e9,
		}}},
		{Op: &commandv1.Command_PutKey{PutKey: &commandv1.PutKey{
			Key: &commandv1.KeyRow{Id: "k", Kind: "issuing", Sealed: []byte(canary), Public: []byte(canary)},
		}}},
	} {
		text := r.applyOne(c).GetAudit()
		if text == nil || strings.Contains(text.String(), canary) {
			t.Errorf("audit text of %T = %v, want one without the secret", c.GetOp(), text)
		}
	}
}
