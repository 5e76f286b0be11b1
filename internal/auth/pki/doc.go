// Package pki implements a trivet cluster's certificate authority, credentials and
// mutual TLS configuration.
//
// # Verification
//
// An identity is a single SPIFFE URI in a leaf certificate:
// spiffe://<cluster>/<role>/<name>. Every handshake uses
// TLS 1.3 and verifies the peer's chain, validity period, extended key usage,
// cluster and role. A rejection is an [errs.Error] with a reason and a hint;
// [ExplainHandshake] produces one for the rejected side.
//
// Callers are responsible for issuance policy, revocation (see Policy.Names),
// watching files (see [Source.Reload]) and the renewal transport (see [SignFunc]).
//
// # Files
//
// A CA directory contains root.crt, root.key, issuing.crt and issuing.key. The root
// key is needed only to rotate the issuing CA and to renew the root, and should be kept
// offline. A credentials directory contains ca.crt, tls.crt and tls.key. Files have mode
// 0600 and directories 0700. Package format says how a directory records its version.
//
// # Concurrency
//
// All types are safe for concurrent use. [CA] and [Credentials] are immutable, and a
// [Source] replaces its Credentials atomically.
//
// # Example
//
//	src, err := pki.OpenSource("/etc/trivet/credentials")
//	if err != nil {
//		return err
//	}
//	conf := pki.ServerConfig(src, pki.Policy{
//		ALPN:     []string{"h2", "trivet-raft/1"},
//		Roles:    pki.Roles(),
//		RolesFor: map[string][]pki.Role{"trivet-raft/1": {pki.RoleServer}},
//	})
package pki
