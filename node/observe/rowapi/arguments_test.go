//go:build linux

package rowapi_test

import (
	"slices"
	"testing"

	"trivet/internal/auth/pki"
	rowv1 "trivet/proto/trivet/row/v1"
)

func TestOnlyOperatorsReadArguments(t *testing.T) {
	f := newFixture(t)
	f.StartObservable("m", "path:text arguments:text namespace:text workload:text", "arguments").Add(1, "/bin/psql", "password", "shop", "web")
	for role, want := range map[pki.Role]string{pki.RoleOperator: "/bin/psql password shop web", pki.RoleDebug: "/bin/psql shop web"} {
		f.api = f.dial(t, role)
		if got, _, err := f.scan(t, &rowv1.ScanRequest{Module: "m"}); err != nil || !slices.Equal(got, []string{want}) {
			t.Errorf("rows for the role %s = %q, %v; want %q", role, got, err, want)
		}
		// A condition would reveal the value too.
		_, _, err := f.scan(t, &rowv1.ScanRequest{Module: "m", Conditions: where("arguments", "=", "password")})
		if (err == nil) != (role == pki.RoleOperator) {
			t.Errorf("a condition on the arguments for the role %s: %v", role, err)
		}
	}
}
