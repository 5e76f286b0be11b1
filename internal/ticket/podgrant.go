package ticket

import (
	"strings"
	"time"
)

// A PodGrant proves to a node that a client may connect to some ports of one pod.
type PodGrant struct {
	// Node is the name of the node that verifies the grant.
	Node string
	// Client is the SPIFFE ID of the user.
	Client string
	// Namespace, Workload and PodUID identify the pod.
	Namespace, Workload, PodUID string
	// Ports holds port numbers and names, which must not contain spaces.
	Ports []string
	// Expires is the first instant at which verification fails.
	Expires time.Time
}

// MintPodGrant signs g with one of the node's keys; see [Keys.GrantKeys]. It returns
// nil if the claims exceed MaxString or MaxLen.
func MintPodGrant(key []byte, g PodGrant) []byte {
	e := newEncoder(kindPodGrant)
	e.time(g.Expires)
	for _, claim := range []string{g.Node, g.Client, g.Namespace, g.Workload, g.PodUID, strings.Join(g.Ports, " ")} {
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
	}
	if err := d.finish(); err != nil {
		return PodGrant{}, err
	}
	if err := checkExpiry(g.Expires, now); err != nil {
		return PodGrant{}, err
	}
	return g, nil
}
