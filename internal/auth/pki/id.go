package pki

import (
	"crypto/tls"
	"crypto/x509"
	"net/url"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

// Role is the kind of principal that a certificate identifies. Policy can restrict
// a role's permissions but not extend them.
type Role string

// The roles of a cluster.
const (
	// RoleServer is a manager server.
	RoleServer Role = "server"
	// RoleNode is a node daemon.
	RoleNode Role = "node"
	// RoleAgent is a traffic agent, named <namespace>/<kind>/<workload>/<pod uid>.
	RoleAgent Role = "agent"
	// RoleClient is a user that can create intercepts.
	RoleClient Role = "client"
	// RoleOperator is a cluster administrator.
	RoleOperator Role = "operator"
	// RoleViewer has read-only access.
	RoleViewer Role = "viewer"
	// RoleDebug may use the debug service of nodes.
	RoleDebug Role = "debug"
)

// Roles returns all roles, in a new slice.
func Roles() []Role {
	return []Role{RoleServer, RoleNode, RoleAgent, RoleClient, RoleOperator, RoleViewer, RoleDebug}
}

// Valid reports whether r is a known role.
func (r Role) Valid() bool { return slices.Contains(Roles(), r) }

// needsServerAuth reports whether the role accepts TLS connections.
func (r Role) needsServerAuth() bool { return r == RoleServer || r == RoleNode }

// Identity size limits, well below SPIFFE's 2,048 bytes in total.
const (
	// MaxClusterLen is the longest cluster name, in bytes.
	MaxClusterLen = 63
	// MaxNameLen is the longest name, in bytes. It fits an agent's namespace (63),
	// kind, workload (253) and UID (36).
	MaxNameLen = 512

	maxNameSegments = 8
	spiffePrefix    = "spiffe://"
)

// An ID is an identity in a cluster. IDs are comparable. The zero value is invalid.
type ID struct {
	// Cluster is the trust domain: lower-case DNS labels joined by dots.
	Cluster string
	Role    Role
	// Name is a path segment of letters, digits, '.', '-' and '_'; an agent's
	// may be several segments, joined by '/'. See also KubernetesName.
	Name string
}

// String returns the SPIFFE URI of id, without escaping the name of a Kubernetes user.
// It does not check id.
func (id ID) String() string {
	return spiffePrefix + id.Cluster + "/" + string(id.Role) + "/" + id.Name
}

// URI returns the SPIFFE URI of id. It does not check id.
func (id ID) URI() *url.URL {
	return &url.URL{Scheme: "spiffe", Host: id.Cluster, Path: "/" + string(id.Role) + "/" + id.Name}
}

// Validate returns an error unless id survives a round trip through String and
// ParseID.
func (id ID) Validate() error {
	if err := ValidateCluster(id.Cluster); err != nil {
		return err
	}
	if !id.Role.Valid() {
		return badIdentity("unknown role %q", string(id.Role)).
			WithHint("use one of: %s", joinRoles(Roles()))
	}
	if id.IsKubernetes() {
		return validateKubernetesID(id)
	}
	return validateName(id.Role, id.Name)
}

// ValidateCluster checks that cluster is a valid cluster name.
func ValidateCluster(cluster string) error {
	hint := "use 1 to 63 lower-case letters, digits, '-' and '.', such as prod or eu.example.com"
	if cluster == "" || len(cluster) > MaxClusterLen {
		return badIdentity("invalid cluster name length %d", len(cluster)).WithHint("%s", hint)
	}
	// The name is the trust domain of identity URIs, so it follows the rules for host names.
	for label := range strings.SplitSeq(cluster, ".") {
		if label == "" || label[0] == '-' || label[len(label)-1] == '-' {
			return badIdentity("cluster name %q has an invalid label %q", cluster, label).WithHint("%s", hint)
		}
		for i := range len(label) {
			if c := label[i]; !isLower(c) && !isDigit(c) && c != '-' {
				return badIdentity("cluster name %q contains invalid character %q", cluster, c).WithHint("%s", hint)
			}
		}
	}
	return nil
}

func validateName(role Role, name string) error {
	hint := "use letters, digits, '.', '-' and '_', at most 512 bytes"
	if name == "" || len(name) > MaxNameLen {
		return badIdentity("invalid name length %d", len(name)).WithHint("%s", hint)
	}
	segments := strings.Split(name, "/")
	if len(segments) > 1 && role != RoleAgent {
		return badIdentity("name %q of role %s has more than one path segment", name, role).WithHint("%s", hint)
	}
	if len(segments) > maxNameSegments {
		return badIdentity("name has %d path segments, more than %d", len(segments), maxNameSegments)
	}
	for _, s := range segments {
		if s == "" || s == "." || s == ".." {
			// The name is the path of a URI, in which these segments would make two spellings equal.
			return badIdentity("name %q contains invalid path segment %q", name, s).WithHint("%s", hint)
		}
		for i := range len(s) {
			c := s[i]
			if !isLower(c) && !isUpper(c) && !isDigit(c) && c != '.' && c != '-' && c != '_' {
				return badIdentity("name %q contains invalid character %q", name, c).WithHint("%s", hint)
			}
		}
	}
	return nil
}

// ParseID is the inverse of ID.String. Outside the name of a Kubernetes user, it rejects
// ports, user info, queries, fragments and percent encoding.
func ParseID(uri string) (ID, error) {
	// Check the length first to bound the work done on untrusted input.
	if len(uri) > len(spiffePrefix)+MaxClusterLen+MaxNameLen+32 {
		return ID{}, badIdentity("identity is too long (%d bytes)", len(uri))
	}
	rest, ok := strings.CutPrefix(uri, spiffePrefix)
	if !ok {
		return ID{}, badIdentity("identity %q is not a spiffe URI", uri)
	}
	cluster, rest, _ := strings.Cut(rest, "/")
	role, name, _ := strings.Cut(rest, "/")
	id := ID{Cluster: cluster, Role: Role(role), Name: name}
	if err := id.Validate(); err != nil {
		return ID{}, badIdentity("identity %q: %w", uri, err).WithHint("%s", errs.From(err).Hint)
	}
	return id, nil
}

// CertID returns the identity in cert's only URI SAN. It does not verify cert.
func CertID(cert *x509.Certificate) (ID, error) {
	if len(cert.URIs) != 1 {
		return ID{}, badIdentity("certificate has %d URI names, want exactly one", len(cert.URIs))
	}
	uri := cert.URIs[0]
	id, err := ParseID(uri.Scheme + "://" + uri.Host + uri.Path)
	if err == nil && id.URI().String() != uri.String() {
		return ID{}, badIdentity("identity %q is not in canonical form", uri)
	}
	return id, err
}

// PeerID returns the peer's identity. The connection must have been verified by a
// configuration from this package.
func PeerID(cs tls.ConnectionState) (ID, error) {
	if !cs.HandshakeComplete || len(cs.PeerCertificates) == 0 {
		return ID{}, noCertificate()
	}
	return CertID(cs.PeerCertificates[0])
}

func badIdentity(format string, args ...any) *errs.Error {
	return errs.New(codes.Unauthenticated, ReasonNoIdentity, format, args...).
		WithHint("an identity looks like spiffe://CLUSTER/ROLE/NAME; use a certificate that the trivet CA issued")
}

func noCertificate() *errs.Error {
	return badIdentity("peer presented no certificate").
		WithHint("connect with credentials for this cluster")
}

func joinRoles(roles []Role) string {
	s := make([]string, len(roles))
	for i, r := range roles {
		s[i] = string(r)
	}
	return strings.Join(s, ", ")
}

func isLower(c byte) bool { return 'a' <= c && c <= 'z' }
func isUpper(c byte) bool { return 'A' <= c && c <= 'Z' }
func isDigit(c byte) bool { return '0' <= c && c <= '9' }
