//go:build linux

package inventory

import "testing"

func TestDeclaredRoutes(t *testing.T) {
	fx := newFixture(t)
	fx.put("Pod", "web", `annotations: {trivet.dev/routes: "/users/{name},/a/:b\n  /files/{path...}\n"}, `, running("10.0.0.1", ""))
	fx.expect("routes", fx.inv.PodsOn("n1")[0].Routes, "/users/{name} /files/{path...}")
	fx.expect("problem", fx.inv.DescribePods(fx.find("web"))[0].GetRoutesProblem(),
		`an entry of the annotation trivet.dev/routes is ignored: invalid route "/a/:b": write a parameter as {name}`)
}
