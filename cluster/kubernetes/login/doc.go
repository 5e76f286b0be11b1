// Package login issues trivet certificates to Kubernetes users.
//
// A user creates a CertificateSigningRequest for [kube.SignerName]. The API server
// records the authenticated user in it, so every authentication method works and trivet
// never sees the user's credentials. The leader answers at once. The other servers
// answer requests that stay pending, and resource versions settle races.
package login
