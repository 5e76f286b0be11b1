package admin

import (
	"testing"

	"trivet/cmd/trivet/internal/cli/clitest"
)

func TestPolicyCommands(t *testing.T) {
	t.Parallel()
	fx := clitest.New(t, 1, NewPolicyCommand)
	clitest.Populate(fx)
	fx.Golden("policy", "policy list",
		"policy set readers --order 10 --identities spiffe://test/client/* --allow copy --withhold-env *_TOKEN",
		"policy set payments --namespaces payments --allow steal,replace --require-filter --max-duration 2h -o json",
		"policy list", "policy list -o wide", "policy list -o json", "policy set x --allow everything", "policy set",
		"policy delete readers", "policy delete readers", "policy list")
}
