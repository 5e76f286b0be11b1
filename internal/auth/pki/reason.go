package pki

import (
	"cmp"
	"crypto/x509"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

// Error reasons. They are stable, so programs may depend on them.
const (
	// ReasonExpired means a certificate in the chain has expired.
	ReasonExpired = "CERT_EXPIRED"
	// ReasonRevoked means the certificate is on the revocation list.
	ReasonRevoked = "CERT_REVOKED"
	// ReasonNotYetValid means a certificate is not valid yet, usually due to clock
	// skew.
	ReasonNotYetValid = "CERT_NOT_YET_VALID"
	// ReasonForeignCA means the certificate does not chain to the cluster's root.
	ReasonForeignCA = "CERT_FOREIGN_CA"
	// ReasonWrongCluster means the identity belongs to another cluster.
	ReasonWrongCluster = "CERT_WRONG_CLUSTER"
	// ReasonWrongRole means the role is not allowed on this connection.
	ReasonWrongRole = "CERT_WRONG_ROLE"
	// ReasonNoIdentity means the certificate is missing or lacks a single valid
	// SPIFFE URI.
	ReasonNoIdentity = "CERT_NO_IDENTITY"
	// ReasonWrongUsage means the certificate lacks the required extended key usage.
	ReasonWrongUsage = "CERT_WRONG_USAGE"
	// ReasonRefused means the certificate was rejected for an unspecified reason.
	ReasonRefused = "CERT_REFUSED"
	// ReasonInvalid means a certificate, key or CSR is unusable.
	ReasonInvalid = "CERT_INVALID"
	// ReasonKeyMismatch means a key does not match its certificate.
	ReasonKeyMismatch = "CERT_KEY_MISMATCH"
	// ReasonProtocol means TLS or ALPN negotiation failed.
	ReasonProtocol = "TLS_PROTOCOL_MISMATCH"
)

// Skew is how far new certificates are backdated to tolerate clock skew.
const Skew = 5 * time.Minute

const foreignHint = "the peers belong to different clusters, or the CA was reinitialized; " +
	"use credentials issued by this cluster's CA, with the full chain in tls.crt"

func formatTime(t time.Time) string { return t.UTC().Format(time.RFC3339) }

// describeCert names cert for an error message, by identity if it has one.
func describeCert(cert *x509.Certificate) string {
	if id, err := CertID(cert); err == nil {
		return "certificate of " + id.String()
	}
	if cn := cert.Subject.CommonName; cn != "" {
		return fmt.Sprintf("certificate of %.64q", cn)
	}
	return fmt.Sprintf("certificate with serial %.20x", cert.SerialNumber.Bytes()) // a peer's can be huge
}

// checkValidity returns an error if cert is not valid at now. subject names the
// certificate in the message.
func checkValidity(cert *x509.Certificate, now time.Time, subject, hint string) error {
	switch {
	case now.After(cert.NotAfter):
		return errs.New(codes.Unauthenticated, ReasonExpired,
			"%s expired at %s", subject, formatTime(cert.NotAfter)).WithHint("%s", hint)
	case now.Before(cert.NotBefore):
		return errs.New(codes.Unauthenticated, ReasonNotYetValid,
			"%s is not valid before %s (current time %s)", subject, formatTime(cert.NotBefore), formatTime(now)).
			WithHint("check the clocks on this machine and on the issuer")
	}
	return nil
}

// renewHint explains how to get a new certificate for id, whose credentials are in dir if that is
// not empty.
func renewHint(id ID, dir string) string {
	createToken := "trivet admin token create --role " + string(id.Role) + " --name " + errs.ShellQuote(id.Name)
	switch {
	case id.IsKubernetes():
		return "run the command again, to log in with your kubeconfig"
	case id.Role == RoleServer:
		return "a server renews its own certificate; if it does not, see its log, and check " + cmp.Or(dir, "its credentials") +
			"; a new server needs credentials that `trivet admin ca init` has issued since the last rotation"
	case id.Role == RoleNode:
		return "restart the node with --token TOKEN, which an operator creates with '" + createToken + "'; on Kubernetes, delete its pod"
	}
	hint := "run: trivet login --token TOKEN; an operator can create one with '" + createToken + "'"
	if id.Role == RoleOperator && dir != "" {
		// There may be no other operator.
		name := errs.ShellQuote(id.Name)
		hint += fmt.Sprintf("; or, with the CA's files in pki, run 'trivet admin ca init %s operator/%s --dir pki'"+
			" and 'cp pki/operators/%s/* %s'", id.Cluster, name, name, errs.ShellQuote(dir))
	}
	return hint
}
