package kubeapi

import (
	"encoding/json"
	"maps"
	"slices"

	authenticationv1 "k8s.io/api/authentication/v1"
)

// A User is the name, UID, groups and extra attributes of an authenticated user, as
// JSON. It is a string so that it can be compared, stored and put in a certificate.
type User string

// NewUser encodes info. Groups and the values of an attribute are sets, which some gateways
// list in another order at each request, so equal sets give equal users.
func NewUser(info authenticationv1.UserInfo) User {
	info.Groups, info.Extra = sortedSet(info.Groups), maps.Clone(info.Extra)
	for key, values := range info.Extra {
		info.Extra[key] = sortedSet(values)
	}
	data, _ := json.Marshal(info) // cannot fail: info contains only strings
	return User(data)
}

// Info decodes u.
func (u User) Info() (info authenticationv1.UserInfo, err error) {
	err = json.Unmarshal([]byte(u), &info)
	return info, err
}

// SameGroups reports whether two logins of a user have the same UID and groups.
func SameGroups(a, b User) bool {
	if a == b {
		return true
	}
	x, errX := a.Info()
	y, errY := b.Info()
	// An earlier release did not sort the groups in its certificates and rows.
	return errX == nil && errY == nil && x.UID == y.UID && slices.Equal(sortedSet(x.Groups), sortedSet(y.Groups))
}

func sortedSet(values []string) []string { return slices.Compact(slices.Sorted(slices.Values(values))) }
