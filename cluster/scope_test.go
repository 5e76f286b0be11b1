//go:build linux

package cluster_test

import (
	"maps"
	"slices"

	"trivet/internal/auth/pki"
	"trivet/internal/auth/rpcroles"
)

func clientMethods() []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(rpcroles.Server)), func(method string) bool {
		roles := rpcroles.Server[method].Roles
		return !slices.Contains(roles, pki.RoleClient)
	})
}
