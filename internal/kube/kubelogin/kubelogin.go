// Package kubelogin is what the SDK knows of logging in with a kubeconfig. Package
// [trivet/client/kubeconfig] implements it, so that only the programs that import that package
// link the Kubernetes libraries.
package kubelogin

import (
	"context"
	"errors"
	"log/slog"
	"time"

	"trivet/internal/auth/pki"
	"trivet/internal/rpc/dialer"
)

// Load reads the kubeconfig without contacting the cluster. The error has the reason
// NO_KUBECONFIG if there is no such context. Importing [trivet/client/kubeconfig] sets Load,
// which is nil otherwise.
var Load func(Options) (Cluster, Entry, error)

// Options selects a cluster. Only Getenv is required.
type Options struct {
	// Kubeconfig overrides $KUBECONFIG, and Context its current context.
	Kubeconfig, Context string
	// ManagerNamespace is the namespace of the installation. It is discovered by default.
	ManagerNamespace string
	// NonInteractive withholds standard input from credential plug-ins.
	NonInteractive bool
	Getenv         func(string) string
}

// An Entry describes a context of a kubeconfig.
type Entry struct {
	// Context and User name the entries of the kubeconfig. They are empty for the
	// ServiceAccount of a pod.
	Context, User string
	// Server is the URL of the API server, and Namespace the user's current namespace.
	Server, Namespace string
}

// A Request describes a login.
type Request struct {
	// Roles lists the acceptable roles. The first one that the user has applies.
	Roles []pki.Role
	// Namespace is where the user means to work. It only appears in errors.
	Namespace string
}

// A Cluster is one context of a kubeconfig. It is safe for concurrent use.
type Cluster interface {
	// Authenticate runs the credential plug-in, if there is one and its last result has expired.
	Authenticate(ctx context.Context) error
	// Login finds the installation and obtains a certificate.
	Login(ctx context.Context, req Request) (Login, error)
	// Connect combines Login and [Login.NewDialer], and prepares n connections meanwhile.
	Connect(ctx context.Context, req Request, other dialer.Dialer, n int) (Dialer, error)
}

// A Login holds the certificate of a Kubernetes user. It is safe for concurrent use.
type Login interface {
	// Account returns the result of the latest login.
	Account() Account
	// NewDialer returns a Dialer that passes addresses other than the servers' to other.
	NewDialer(other dialer.Dialer) Dialer
}

// An Account describes a user at an installation.
type Account struct {
	// User is the name by which the API server knows the user.
	User string
	// Source supplies the latest certificate.
	Source *pki.Source
	// ManagerNamespace is the namespace of the servers.
	ManagerNamespace string
	// Servers lists the servers' addresses. The caller must not change it.
	Servers []string
}

// A Dialer reaches the servers through the API server. The caller must close it.
type Dialer interface {
	dialer.Dialer
	// Account returns the result of the latest login.
	Account() Account
	// Prepare speeds up an imminent Dial to address.
	Prepare(address string)
	// Patience returns how long a dial may take before it counts as slow.
	Patience() time.Duration
	// KeepFresh renews the certificate until ctx is done.
	KeepFresh(ctx context.Context, log *slog.Logger)
	// ReportRejection makes the next Dial log in first.
	ReportRejection()
	// ReplaceRevoked logs in again if the certificate is revoked, and reports whether it got a new one.
	ReplaceRevoked(ctx context.Context) bool
	// ReadData returns the keys of an object, as the user may read them. The error is
	// [ErrNotFound] if the object does not exist.
	ReadData(ctx context.Context, kind DataKind, namespace, name string) (Data, error)
	// Close releases the dialer's resources, but not its connections.
	Close()
}

// Data is the content of a ConfigMap or a Secret.
type Data struct {
	// Values has the field data, and Binary a ConfigMap's binaryData, which only volumes get.
	Values, Binary map[string]string
}

// A DataKind is a kind of object that holds keys and values, as kubectl names it.
type DataKind string

// The kinds that [Dialer.ReadData] reads.
const (
	ConfigMap DataKind = "configmap"
	Secret    DataKind = "secret"
)

// ErrNotFound means that an object does not exist.
var ErrNotFound = errors.New("not found")
