//go:build linux

package sim

import (
	"crypto/x509"
	"fmt"
	"net/url"
	"time"

	"trivet/cluster/auth/identity"
	"trivet/internal/auth/pki"
	commandv1 "trivet/proto/trivet/command/v1"
)

// access is the operator's model of who may get in.
type access struct {
	repairer credential
	// suspects are admitted, and the next to be denied.
	suspects, denied []credential
	excused          excusal
}

// An excusal says which denials the servers cannot know of.
type excusal int

const (
	noDenials excusal = iota
	// foundersDenials are those of operators and of the users of offline certificates, with whom any new cluster begins.
	foundersDenials
	allDenials
)

// A credential is as much of a certificate as a server reads after it has verified the signature.
type credential struct {
	id   pki.ID
	leaf *x509.Certificate
}

// issue returns a certificate that is issued now, by the leader or offline.
func (o *operator) issue(role pki.Role, name string) credential {
	id := pki.ID{Cluster: "sim", Role: role, Name: name}
	leaf := &x509.Certificate{URIs: []*url.URL{id.URI()}, NotBefore: epoch.Add(o.w.now - pki.Skew).Truncate(time.Second)}
	if o.rand.oneIn(2) {
		leaf.Subject.SerialNumber = fmt.Sprint(o.w.leaderOr(o.w.servers[0]).machine.Root().Meta().GetDistrust().GetCutoff())
	}
	return credential{id, leaf}
}

func (c credential) isFounder() bool {
	return c.id.Role == pki.RoleOperator || c.leaf.Subject.SerialNumber == ""
}

// admits asks the production code whether the state of s lets c in.
func (s *server) admits(c credential) bool {
	return identity.DenyList{Root: s.machine.Root}.Verify(c.id) == nil && s.verifier.Check([]*x509.Certificate{c.leaf}) == nil
}

// isServing reports whether s would answer a read, which needs a state and the leader's confirmation.
func (s *server) isServing() bool {
	l := s.leader
	hasState := s.alive && s.machine.Root().Meta().GetClusterId() != ""
	return hasState && l != nil && l.hasQuorum() && s.applied >= max(l.commit, l.first)
}

// addSuspects adds a user and an operator. Every server must admit them, or their refusal would prove nothing.
func (o *operator) addSuspects() {
	// Offline certificates are dated in seconds, by another clock than a repair is.
	const margin = 3 * time.Second
	o.w.runUntil(o.w.now + margin)
	o.suspects = []credential{o.issue(pki.RoleClient, o.newName("user")), o.issue(pki.RoleOperator, o.newName("operator"))}
	o.checkAdmitted(o.suspects...)
	o.w.runUntil(o.w.now + margin)
}

func (o *operator) checkAdmitted(credentials ...credential) {
	for _, s := range o.w.servers {
		for _, c := range credentials {
			if !s.admits(c) {
				o.w.failf("%s refuses %s, which was never denied", s.name, c.id)
			}
		}
	}
}

func (o *operator) denySuspects() {
	for _, c := range o.suspects {
		o.submitDenial(c)
	}
	o.awaitWrites()
	o.awaitRest()
}

// submitDenial starts the denial of c, which must hold from its acknowledgment on.
func (o *operator) submitDenial(c credential) {
	deny := &commandv1.PutIdentity{Uri: c.id.String(), Denied: true}
	o.submit(&commandv1.Command{Op: &commandv1.Command_PutIdentity{PutIdentity: deny}}, func(uint64) {
		o.w.notef("%s is denied", c.id.String())
		o.denied = append(o.denied, c)
	})
}

// checkKeptOut lets every denied user try every server.
func (o *operator) checkKeptOut() {
	for _, c := range o.denied {
		if o.excused == allDenials || (o.excused == foundersDenials && c.isFounder()) {
			continue
		}
		for _, s := range o.w.servers {
			if s.isServing() && s.admits(c) {
				o.w.failf("a denied user gets in: %s admits %s", s.name, c.id)
			}
		}
	}
}
