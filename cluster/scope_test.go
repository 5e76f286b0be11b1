//go:build linux

package cluster_test

import (
	"slices"

	"trivet/cluster/auth/roles"
	"trivet/internal/auth/pki"
)

func clientMethods() []string {
	return slices.DeleteFunc(roles.Methods(), func(method string) bool {
		roles, _ := roles.Roles(method)
		return !slices.Contains(roles, pki.RoleClient)
	})
}
