package pki

import (
	"crypto/ecdsa"
	"crypto/hmac"
	"crypto/hpke"
	"crypto/sha256"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"encoding/base64"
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
// only selects the queue in which the handshake waits. Other users can read the certificate in its
// signing request, and could fill that queue, so the name is encrypted to the certificate's key.
const tenantDomain = ".tenant.trivet"

// oidPseudonym is the X.520 pseudonym attribute. It holds the encrypted name in base64.
var oidPseudonym = asn1.ObjectIdentifier{2, 5, 4, 65}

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

// sealTenantName returns the attribute with the name of id's tenant that only the owner of pub can
// read. It uses HPKE (RFC 9180).
func (ca *CA) sealTenantName(id ID, pub *ecdsa.PublicKey) (attribute pkix.AttributeTypeAndValue, err error) {
	key, err := pub.ECDH()
	if err != nil {
		return attribute, err
	}
	recipient, err := hpke.NewDHKEMPublicKey(key)
	if err != nil {
		return attribute, err
	}
	sealed, err := hpke.Seal(recipient, hpke.HKDFSHA256(), hpke.AES128GCM(), []byte(tenantDomain), []byte(ca.tenantNameFor(id)))
	return pkix.AttributeTypeAndValue{Type: oidPseudonym, Value: base64.StdEncoding.EncodeToString(sealed)}, err
}

// openTenantName returns the tenant name in leaf, whose key is private, or "" if there is none.
func openTenantName(leaf *x509.Certificate, private *ecdsa.PrivateKey) string {
	sealed, err := base64.StdEncoding.DecodeString(subjectAttribute(leaf, oidPseudonym))
	if err != nil || len(sealed) == 0 {
		return ""
	}
	key, err := private.ECDH()
	if err != nil {
		return ""
	}
	recipient, err := hpke.NewDHKEMPrivateKey(key)
	if err != nil {
		return ""
	}
	name, _ := hpke.Open(recipient, hpke.HKDFSHA256(), hpke.AES128GCM(), []byte(tenantDomain), sealed) // a handshake works without it
	return string(name)
}
