package pki

import (
	"crypto"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"slices"
)

// bindingLabel is the TLS exporter label (RFC 5705) of reauthentication.
const bindingLabel = "EXPORTER-trivet-reauthenticate"

// chainGrowth is the number of bytes by which a new chain may exceed the connection's first chain.
const chainGrowth = 4 << 10

// exportBinding returns a value that only the two ends of a connection know.
func exportBinding(state tls.ConnectionState) ([]byte, error) {
	return state.ExportKeyingMaterial(bindingLabel, nil, sha256.Size)
}

// ProvePossession returns the concatenated DER chain of c, and a signature that is valid
// only on the connection with the given state.
func (c *Credentials) ProvePossession(state tls.ConnectionState) (chain, signature []byte, err error) {
	binding, err := exportBinding(state)
	if err != nil {
		return nil, nil, err
	}
	signature, err = crypto.SignMessage(c.cert.PrivateKey.(crypto.Signer), rand.Reader, binding, crypto.SHA256)
	return slices.Concat(c.cert.Certificate...), signature, err
}

// VerifyPossession checks a client's result of [Credentials.ProvePossession] and returns
// the chain. It must be valid and have the identity that opened the connection. The caller
// checks for revocation.
func (s *Source) VerifyPossession(state tls.ConnectionState, chain, signature []byte) ([]*x509.Certificate, error) {
	peer, err := PeerID(state)
	if err != nil {
		return nil, err
	}
	// A parsed certificate can be 75 times its size, and a renewed one is about as large as the first.
	limit := chainGrowth
	for _, c := range state.PeerCertificates {
		limit += len(c.Raw)
	}
	if len(chain) > limit {
		return nil, invalidError("certificate chain is %d bytes, limit is %d", len(chain), limit)
	}
	certs, err := x509.ParseCertificates(chain)
	if err != nil {
		return nil, invalidError("parse certificate chain: %w", err)
	}
	policy := Policy{Roles: Roles(), Names: func(id ID) error {
		if id != peer {
			return invalidError("the connection belongs to %s, not %s", peer, id)
		}
		return nil
	}}
	presented := tls.ConnectionState{PeerCertificates: certs}
	if err := verifyPeer(presented, s.Credentials(), policy, x509.ExtKeyUsageClientAuth, s.now()); err != nil {
		return nil, err
	}
	binding, err := exportBinding(state)
	if err != nil {
		return nil, err
	}
	if err := certs[0].CheckSignature(x509.ECDSAWithSHA256, binding, signature); err != nil {
		return nil, invalidError("verify possession of the key: %w", err)
	}
	return certs, nil
}
