//go:build linux

package main

import (
	"maps"
	"path"
	"slices"

	"trivet/internal/auth/pki"
	"trivet/internal/auth/rpcroles"
)

const rolesIntro = `Every certificate has one role. These tables say which roles may call each RPC, and an RPC that is not listed is
denied. A client also needs a [permission](../guides/access.md) for the workload. The roles ` + "`server`, `node` and `agent`" + `
belong to trivet's own processes.

| Effect | The call |
|---|---|
| reads | Only returns information. |
| measures | Runs a trace or a profile that ends with the call. |
| authenticates | Lets callers prove the identity that they already have, and gives them no other. |
| **changes** | Changes the cluster or a node, carries traffic, or hands out keys or a credential. |

The [listeners without authentication](../../SECURITY.md#trust-boundaries) are off by default, and do not use these tables.`

var (
	roleColumns = []pki.Role{pki.RoleViewer, pki.RoleDebug, pki.RoleClient, pki.RoleOperator, pki.RoleServer, pki.RoleNode, pki.RoleAgent}
	effectNames = map[rpcroles.Effect]string{
		rpcroles.Reads: "reads", rpcroles.Measures: "measures", rpcroles.Authenticates: "authenticates", rpcroles.Changes: "**changes**",
	}
)

func renderRoles(p *page) error {
	p.title("Roles", "internal/auth/rpcroles")
	p.block(rolesIntro)
	p.block("## Servers")
	p.roleTables(rpcroles.Server)
	p.block("## Nodes")
	p.block("Operators may read logs and trace the kernel only on nodes that set `debug.allowOperators`.")
	p.roleTables(rpcroles.Node)
	return nil
}

// roleTables appends a table for each service of rules.
func (p *page) roleTables(rules map[string]rpcroles.Rule) {
	header := []string{"RPC", "Effect"}
	for _, role := range roleColumns {
		header = append(header, string(role))
	}
	services := make(map[string][][]string)
	for _, method := range slices.Sorted(maps.Keys(rules)) {
		row := []string{code(path.Base(method)), effectNames[rules[method].Effect]}
		for _, role := range roleColumns {
			row = append(row, map[bool]string{true: "yes"}[rules[method].Allows(role)])
		}
		service := path.Base(path.Dir(method))
		services[service] = append(services[service], row)
	}
	for _, service := range slices.Sorted(maps.Keys(services)) {
		p.block("### " + service)
		p.table(services[service], header...)
	}
}
