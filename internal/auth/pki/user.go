package pki

import (
	"crypto/sha256"
	"crypto/x509"
	"encoding/asn1"
	"fmt"
	"strings"
	"unicode"
	"unicode/utf8"
)

// KubernetesPrefix starts the name of every Kubernetes user. Other names cannot
// contain a colon, so the two kinds never collide.
const KubernetesPrefix = "k8s:"

// MaxAttributesLen is the size limit of Template.Attributes, in bytes. A TLS session
// ticket contains the certificate and must fit in 64 KiB.
const MaxAttributesLen = 32 << 10

// maxUserLen is the length, in bytes, beyond which a user name is abbreviated. It keeps
// an identity within the size limit of a ticket.
const maxUserLen = 300

// oidDescription is the X.520 description attribute.
var oidDescription = asn1.ObjectIdentifier{2, 5, 4, 13}

// KubernetesName returns the ID.Name of a Kubernetes user. Different users get different
// names. It percent-encodes '%' and unprintable characters, and replaces the end of a
// very long name with a hash.
func KubernetesName(user string) string {
	var name strings.Builder
	name.WriteString(KubernetesPrefix)
	for rest := user; rest != ""; {
		if name.Len() >= maxUserLen {
			return fmt.Sprintf("%s%%~%.16x", name.String(), sha256.Sum256([]byte(user)))
		}
		r, size := utf8.DecodeRuneInString(rest)
		if r == '%' || isUnprintable(r) {
			fmt.Fprintf(&name, "%%%02X", rest[0])
			size = 1
		} else {
			name.WriteRune(r)
		}
		rest = rest[size:]
	}
	return name.String()
}

func isUnprintable(r rune) bool { return r == utf8.RuneError || !unicode.IsPrint(r) }

// IsKubernetes reports whether id belongs to a user that Kubernetes authenticated.
func (id ID) IsKubernetes() bool { return strings.HasPrefix(id.Name, KubernetesPrefix) }

// IsUser reports whether r is held by users rather than by daemons.
func (r Role) IsUser() bool {
	return r == RoleClient || r == RoleOperator || r == RoleViewer || r == RoleDebug
}

func validateKubernetesID(id ID) error {
	if !id.Role.IsUser() {
		return badIdentity("a Kubernetes user cannot have the role %s", id.Role)
	}
	if id.Name == KubernetesPrefix || len(id.Name) > MaxNameLen || strings.ContainsFunc(id.Name, isUnprintable) {
		return badIdentity("invalid Kubernetes user %.100q", id.Name)
	}
	return nil
}

func checkAttributes(t Template) error {
	if t.ID.IsKubernetes() != (t.Attributes != "") {
		return badIdentity("cannot issue a certificate for %s", t.ID).
			WithHint("the prefix %s is reserved for Kubernetes logins", KubernetesPrefix)
	}
	if len(t.Attributes) > MaxAttributesLen {
		return badIdentity("the groups and attributes of %s take %d bytes, limit is %d", t.ID, len(t.Attributes), MaxAttributesLen).
			WithHint("have the identity provider send fewer groups")
	}
	return nil
}

// Attributes returns the Template.Attributes that cert was issued with. It does not
// verify cert.
func Attributes(cert *x509.Certificate) string {
	for _, name := range cert.Subject.Names {
		if text, ok := name.Value.(string); ok && name.Type.Equal(oidDescription) {
			return text
		}
	}
	return ""
}
