package pki

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"slices"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

// maxChain admits a leaf, its issuer and the root.
const maxChain = 3

func isP256(key crypto.PublicKey) bool {
	pub, ok := key.(*ecdsa.PublicKey)
	return ok && pub.Curve == elliptic.P256()
}

// verifyChain verifies certs[0] against roots, using the other certificates as intermediates.
func verifyChain(certs []*x509.Certificate, roots *x509.CertPool, usage x509.ExtKeyUsage, now time.Time) error {
	// crypto/x509 computes with the peer's keys before it trusts them, which takes
	// seconds if they are many or large.
	hasOtherKey := slices.ContainsFunc(certs, func(c *x509.Certificate) bool { return !isP256(c.PublicKey) })
	if len(certs) > maxChain || hasOtherKey {
		return chainError(x509.UnknownAuthorityError{}, certs, now)
	}
	certs = withoutIssuerExpiry(certs)
	intermediates := x509.NewCertPool()
	for _, c := range certs[1:] {
		intermediates.AddCert(c)
	}
	chains, err := certs[0].Verify(x509.VerifyOptions{
		Roots:         roots,
		Intermediates: intermediates,
		CurrentTime:   now,
		KeyUsages:     []x509.ExtKeyUsage{usage},
	})
	if err != nil {
		return chainError(err, certs, now)
	}
	// The peer's certificates stay in memory, and nothing limits one that no CA has signed.
	for _, c := range certs {
		if !slices.ContainsFunc(slices.Concat(chains...), c.Equal) {
			return chainError(errors.New("the chain has an unrelated certificate"), certs, now)
		}
	}
	return nil
}

// withoutIssuerExpiry returns certs with copies of the issuing CAs that never expire, so that each lasts as
// long as its root. One for which [HasOwnExpiry] holds cannot be replaced while the root key is offline.
func withoutIssuerExpiry(certs []*x509.Certificate) []*x509.Certificate {
	certs = slices.Clone(certs)
	for i, c := range certs {
		if i > 0 && HasOwnExpiry(c) {
			lasting := *c
			lasting.NotAfter = noExpiry
			certs[i] = &lasting
		}
	}
	return certs
}

// chainError adds a reason and a hint to a crypto/x509 verification error. certs is not empty.
func chainError(err error, certs []*x509.Certificate, now time.Time) error {
	// crypto/x509 reports an expired issuer as "unknown authority", so check validity
	// periods first.
	for _, c := range certs {
		hint := "renew the certificate, or check the clocks on both machines"
		if c.IsCA {
			hint = RootHint
		}
		if err := checkValidity(c, now, describeCert(c), hint); err != nil {
			return err
		}
	}
	name := describeCert(certs[0])
	var invalid x509.CertificateInvalidError
	var unknown x509.UnknownAuthorityError
	switch {
	case errors.As(err, &unknown):
		return errs.New(codes.Unauthenticated, ReasonForeignCA,
			"%s does not chain to this cluster's root: %w", name, err).WithHint("%s", foreignHint)
	case errors.As(err, &invalid) && invalid.Reason == x509.IncompatibleUsage:
		return errs.New(codes.Unauthenticated, ReasonWrongUsage,
			"%s has the wrong extended key usage: %w", name, err).
			WithHint("only server and node certificates can accept connections")
	default:
		return errs.New(codes.Unauthenticated, ReasonInvalid, "verify %s: %w", name, err).
			WithHint("use a certificate that the trivet CA issued")
	}
}

// refuseStaples rejects the data that TLS lets a peer attach to its certificate. trivet uses none,
// and crypto/tls would keep it, at ten times its size, for the life of the connection.
func refuseStaples(cs tls.ConnectionState) error {
	if len(cs.SignedCertificateTimestamps) > 0 || len(cs.OCSPResponse) > 0 {
		return errs.New(codes.Unauthenticated, ReasonInvalid, "the certificate comes with timestamps or an OCSP response").
			WithHint("send only the certificate chain")
	}
	return nil
}

// checkLeaf returns an error if cert, whose identity is id, is a CA or belongs to another cluster.
func checkLeaf(cert *x509.Certificate, id ID, cluster string) error {
	if cert.IsCA {
		return errs.New(codes.Unauthenticated, ReasonInvalid, "%s is a CA", describeCert(cert)).
			WithHint("use a leaf certificate")
	}
	if id.Cluster != cluster {
		return errs.New(codes.Unauthenticated, ReasonWrongCluster,
			"%s belongs to cluster %q, expected %q", describeCert(cert), id.Cluster, cluster).
			WithHint("use credentials for cluster %s", cluster)
	}
	return nil
}

// verifyPeer checks a peer against p.
func verifyPeer(cs tls.ConnectionState, creds *Credentials, p Policy, usage x509.ExtKeyUsage, now time.Time) error {
	if len(cs.PeerCertificates) == 0 {
		return noCertificate()
	}
	if err := refuseStaples(cs); err != nil {
		return err
	}
	if err := verifyChain(cs.PeerCertificates, creds.rootsFor(cs), usage, now); err != nil {
		return err
	}
	leaf := cs.PeerCertificates[0]
	id, err := CertID(leaf)
	if err != nil {
		return err
	}
	if err := checkLeaf(leaf, id, creds.ID.Cluster); err != nil {
		return err
	}
	if roles := p.rolesFor(cs.NegotiatedProtocol); !slices.Contains(roles, id.Role) {
		return errs.New(codes.PermissionDenied, ReasonWrongRole,
			"%s has role %s, which is not allowed", describeCert(leaf), id.Role).
			WithHint("allowed roles: %s", joinRoles(roles))
	}
	names := p.namesFor(cs.NegotiatedProtocol)
	if names == nil {
		return nil
	}
	if err := names(id); err != nil {
		// A typed error already has its own reason and hint.
		if _, typed := errors.AsType[*errs.Error](err); typed {
			return err
		}
		return errs.New(codes.PermissionDenied, ReasonRefused, "%s rejected: %w", describeCert(leaf), err)
	}
	return nil
}
