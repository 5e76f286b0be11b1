package pki

import (
	"crypto/hmac"
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"strings"
)

// All users of port-forwards reach a server from one address, and their certificates come after
// the costly part of the handshake. So the certificate of a Kubernetes user has a tenant name,
// which the client sends as the server name in its ClientHello:
//
//	PSEUDONYM.MAC.tenant.trivet
//
// An issuing CA gives each tenant one name, and nobody else can make one. It grants nothing: it
// only selects the queue in which the handshake waits.
const tenantDomain = ".tenant.trivet"

// tenantName returns the tenant name with the given pseudonym.
func (ca *CA) tenantName(pseudonym string) string {
	return pseudonym + "." + ca.mac("tenant name "+pseudonym) + tenantDomain
}

// tenantNameFor returns the name of id's tenant.
func (ca *CA) tenantNameFor(id ID) string { return ca.tenantName(ca.mac("pseudonym " + id.Tenant())) }

// IsTenantName reports whether ca has issued name to a tenant. It takes a few microseconds.
func (ca *CA) IsTenantName(name string) bool {
	pseudonym, _, _ := strings.Cut(name, ".")
	return hmac.Equal([]byte(name), []byte(ca.tenantName(pseudonym)))
}

// mac returns a 96-bit authenticator of text as a DNS label.
func (ca *CA) mac(text string) string {
	key, _ := ca.issuingKey.Bytes() // a CA's key is valid
	h := hmac.New(sha256.New, key)
	h.Write([]byte(text))
	return hex.EncodeToString(h.Sum(nil)[:12])
}

// tenantNameIn returns the tenant name in leaf, or "".
func tenantNameIn(leaf *x509.Certificate) string {
	for _, name := range leaf.DNSNames {
		if strings.HasSuffix(name, tenantDomain) {
			return name
		}
	}
	return ""
}
