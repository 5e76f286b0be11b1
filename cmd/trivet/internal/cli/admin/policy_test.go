package admin

import (
	"strings"
	"testing"

	"trivet/cmd/trivet/internal/cli/clitest"
	"trivet/internal/output/render"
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

func TestPolicyTakesEffectOrIsRefused(t *testing.T) {
	t.Parallel()
	fx := clitest.New(t, 1, NewCommand)
	for _, c := range []struct {
		args string // with _ for a space
		code int
		want string
	}{
		{"set p --withhold-env KEY,_PASSWORD --namespaces payments,_default --identities client/bob --workloads deploy/api --max-duration 1d", 0, "set"},
		{"list -o wide", 0, "spiffe://test/client/bob payments,default api - - 24h0m0s KEY,PASSWORD"},
		{"set q --withhold-env KEY_PASSWORD", 2, "can match no variable"},
		{"set q --namespaces _", 2, "the value is empty"},
		{"set q --identities bob", 2, "can match no identity"},
		{"set q -n payments", 2, "takes --namespaces"},
		{"set all --allow env", 2, `policy "p" would have no effect`},
		{"set all --allow env --order 10", 0, "set"},
		{"set r --namespaces vault --order 20", 2, `policy "r" would have no effect`},
		{"set r --namespaces vault", 0, "set"},
	} {
		out, stderr, code := fx.Run(render.Map(strings.Fields("admin policy "+c.args), strings.NewReplacer("_", " ").Replace)...)
		if code != c.code || !strings.Contains(strings.Join(strings.Fields(out+stderr), " "), c.want) {
			t.Errorf("%s: exit %d, want %d and %q:\n%s%s", c.args, code, c.code, c.want, out, stderr)
		}
	}
}
