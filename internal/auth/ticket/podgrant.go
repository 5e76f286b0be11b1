package ticket

import (
	"crypto/hmac"
	"fmt"
	"slices"
	"strings"
	"time"
)

// A PodGrant proves to a node that a client may use one pod.
type PodGrant struct {
	// Node is the name of the node that verifies the grant.
	Node string
	// Client is the SPIFFE ID of the user.
	Client string
	// Namespace, Workload and PodUID identify the pod.
	Namespace, Workload, PodUID string
	// Ports holds port numbers and names, which must not contain spaces.
	Ports []string
	// Verbs lists the permitted uses other than connections to Ports.
	Verbs []string
	// Seal is the result of [Keys.Seal]. It is required only with Verbs.
	Seal string
	// Expires is the first instant at which verification fails.
	Expires time.Time
}

// MintPodGrant signs g with one of the node's keys; see [Keys.GrantKeys]. It returns
// nil if the claims exceed MaxString or MaxLen.
func MintPodGrant(key []byte, g PodGrant) []byte {
	e := newEncoder(kindPodGrant)
	e.time(g.Expires)
	for _, claim := range []string{
		g.Node, g.Client, g.Namespace, g.Workload, g.PodUID, strings.Join(g.Ports, " "), strings.Join(g.Verbs, " "), g.Seal,
	} {
		e.string(claim)
	}
	return e.sign(key)
}

// VerifyPodGrant returns the claims of a pod grant if it is signed with one of keys
// and has not expired.
func VerifyPodGrant(keys [][]byte, ticket []byte, now time.Time) (PodGrant, error) {
	d, err := authenticate(keys, kindPodGrant, ticket)
	if err != nil {
		return PodGrant{}, err
	}
	g := PodGrant{
		Expires: d.time(), Node: d.string(), Client: d.string(),
		Namespace: d.string(), Workload: d.string(), PodUID: d.string(), Ports: strings.Fields(d.string()),
		Verbs: strings.Fields(d.string()), Seal: d.string(),
	}
	if err := d.finish(g.Expires, now); err != nil {
		return PodGrant{}, err
	}
	return g, nil
}

// Seal authenticates the other claims of g, and the attributes of its user, with a key
// that only servers have. A node can forge its own grants, but not their seals.
func (k Keys) Seal(g PodGrant, user string) string { return string(computeSeal(k.seal[0], g, user)) }

// VerifySeal reports whether a server issued g to a user with the given attributes.
func (k Keys) VerifySeal(g PodGrant, user string) bool {
	return slices.ContainsFunc(k.seal, func(key []byte) bool { return hmac.Equal([]byte(g.Seal), computeSeal(key, g, user)) })
}

func computeSeal(key []byte, g PodGrant, user string) []byte {
	claims := []string{g.Node, g.Client, user, g.Namespace, g.Workload, g.PodUID}
	return mac(key, fmt.Appendf(nil, "%q %q %q %d", claims, g.Ports, g.Verbs, g.Expires.UnixNano())).Sum(nil)
}
