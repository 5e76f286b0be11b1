package hostsfile

import (
	"errors"
	"net/netip"
	"regexp"
	"slices"
	"strings"

	"golang.org/x/net/publicsuffix"
)

// Range has the addresses of all records. It avoids the parts of 127.0.0.0/8 that resolvers,
// VPN clients and kubefwd use.
var Range = netip.MustParsePrefix("127.128.0.0/10")

// Errors of [Policy.Check].
var (
	ErrInvalid  = errors.New("not a valid host name")
	ErrReserved = errors.New("it has a meaning outside the cluster")
)

// maxName is the limit of RFC 1035, in bytes.
const maxName = 253

// namePattern requires a letter in the last label, which tells a name from an address.
var namePattern = regexp.MustCompile(`^([a-z0-9_][a-z0-9_-]{0,62}\.)*[0-9_-]*[a-z][a-z0-9_-]*$`)

// clusterName matches the names that only a cluster has, also if its domain is not cluster.local.
var clusterName = regexp.MustCompile(`\.svc(\..+\.local)?$`)

// machineName matches the names that systems use for themselves, or to find a proxy or a router.
var machineName = regexp.MustCompile(`^(localhost[46]?|broadcasthost|ip6-.*|wpad|isatap|_.*)$`)

// reservedDomains are the classic top-level domains, and those of private networks.
var reservedDomains = []string{
	"com", "net", "org", "edu", "gov", "mil", "int", "io",
	"arpa", "corp", "home", "internal", "intranet", "lan", "local", "localdomain", "localdomain4", "localdomain6", "localhost", "onion",
}

// popularDomains are, like those of countries, reserved unless the user works in such a namespace.
var popularDomains = []string{"app", "biz", "cloud", "dev", "info", "xyz"}

// A Policy decides which names a cluster may claim on this machine. A Service "github" in a
// namespace "com" must not become github.com. The fields come from the user, never from the cluster.
type Policy struct {
	// Namespace is the one that the user works in.
	Namespace string
	// Names need only be valid.
	Names []string
}

// Check returns nil if name may be in the hosts file. See also [Policy.PublicDomain].
func (p Policy) Check(name string) error {
	if len(name) > maxName || !namePattern.MatchString(name) {
		return ErrInvalid
	}
	if slices.Contains(p.Names, name) || clusterName.MatchString(name) {
		return nil
	}
	labels := strings.Split(name, ".")
	last := labels[len(labels)-1]
	isPopular := p.PublicDomain(name) != "" && (len(last) == 2 || slices.Contains(popularDomains, last))
	isReserved := len(labels) > 1 && slices.Contains(reservedDomains, last)
	if isPopular || isReserved || machineName.MatchString(labels[0]) {
		return ErrReserved
	}
	return nil
}

// PublicDomain returns the domain that somebody may have registered for name on the Internet, where
// namespaces such as "data" and "prod" are top-level domains. It returns "" if there can be none,
// or if the user has chosen the name or its namespace.
func (p Policy) PublicDomain(name string) string {
	dot := strings.LastIndexByte(name, '.')
	if dot < 0 || name[dot+1:] == p.Namespace || slices.Contains(p.Names, name) {
		return ""
	}
	if !IsTopLevelDomain(name[dot+1:]) {
		return ""
	}
	// Below a company's suffix, such as notion.site, names exist without name servers of their own.
	if _, icann := publicsuffix.PublicSuffix(name); !icann {
		return name[strings.LastIndexByte(name[:dot], '.')+1:]
	}
	if domain, err := publicsuffix.EffectiveTLDPlusOne(name); err == nil {
		return domain
	}
	return name
}

// IsTopLevelDomain reports whether names on the Internet can end in label.
func IsTopLevelDomain(label string) bool {
	// The list has only a wildcard for some countries, which a second label matches.
	_, icann := publicsuffix.PublicSuffix("_." + label)
	return icann
}
