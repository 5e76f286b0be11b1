// Package kubeaccess turns a kubeconfig into access to trivet: it finds the installation,
// obtains a certificate for the Kubernetes user, and dials the servers through the API server.
//
// Installations and certificates are cached on disk, but the cache is never trusted.
// Every login asks the API server for the installation, the user and the user's roles,
// and the responses form the key of the cached certificate. The requests run concurrently
// with each other and with the first connection, so they add no round trip.
package kubeaccess
