package admin

import (
	"testing"

	"trivet/cmd/trivet/internal/cli/clitest"
)

func TestPolicyCommands(t *testing.T) {
	t.Parallel()
	fx := clitest.New(t, 1, NewCommand)
	fx.Manager.Populate(clitest.Epoch)
	fx.Golden("policy", "admin policy list",
		"admin policy set readers --order 10 --identities spiffe://test/client/* --allow copy --withhold-env *_TOKEN",
		"admin policy set payments --namespaces payments --allow steal,replace --require-filter --max-duration 2h -o json",
		"admin policy list", "admin policy list -o wide", "admin policy list -o json", "admin policy set x --allow everything", "admin policy set",
		"admin policy delete readers", "admin policy delete readers", "admin policy list")
}
