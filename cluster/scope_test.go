//go:build linux

package cluster_test

import (
	"slices"
	"testing"

	"trivet/cluster/auth/roles"
	"trivet/internal/auth/pki"
)

func clientMethods() []string {
	return slices.DeleteFunc(roles.Methods(), func(method string) bool {
		roles, _ := roles.Roles(method)
		return !slices.Contains(roles, pki.RoleClient)
	})
}

func TestClientRPCsHaveAScope(t *testing.T) {
	for _, method := range clientMethods() {
		if _, listed := roles.ScopeOf(method); !listed {
			t.Errorf("clients can call %s; decide its scope in cluster/auth/roles/scopes.go", method)
		}
	}
}
