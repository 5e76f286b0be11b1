package httpfilter

import (
	"crypto/sha256"
	"fmt"
	"maps"
	"strings"
)

// Headers returns the header filters that also require one of methods and the routing
// key, each unless it is empty. It does not modify headers.
func Headers(headers map[string]string, methods []string, key string) map[string]string {
	out := make(map[string]string, len(headers))
	maps.Copy(out, headers)
	if len(methods) > 0 {
		out[MethodHeader] = strings.ToUpper(strings.Join(methods, ","))
	}
	if key != "" {
		out[KeyHeader] = key
	}
	return out
}

// digestMark separates the name of a hidden key's user from the digest of the key.
const digestMark = "#sha256:"

// HideKey returns header filters that select the same requests as headers, but do not reveal
// the routing key. It does not modify headers.
func HideKey(headers map[string]string) map[string]string {
	if key := headers[KeyHeader]; key != "" {
		return Headers(headers, nil, hide(key))
	}
	return headers
}

// hiddenPattern replaces an expression, which no digest can stand for.
const hiddenPattern = digestMark + "pattern"

// HideLiterals is like [HideKey], but also hides the literal values of headers, which may be credentials.
func HideLiterals(headers map[string]string) map[string]string {
	out := Headers(HideKey(headers), nil, "")
	for name, value := range out {
		switch p := parseValue(value); {
		case strings.HasPrefix(name, ":"):
		case p.kind == kindEqual:
			out[name] = digest([]byte(p.text))
		case value == Exact(unquote(value)):
			out[name] = digest([]byte(unquote(value)))
		}
	}
	return out
}

// HideValues is like [HideLiterals], but also hides expressions, which then match nothing.
func HideValues(headers map[string]string) map[string]string {
	out := HideLiterals(headers)
	for name, value := range out {
		if !strings.HasPrefix(name, ":") && !strings.HasPrefix(value, digestMark) {
			out[name] = hiddenPattern
		}
	}
	return out
}

func digest(value []byte) string { return fmt.Sprintf("%s%.12x", digestMark, sha256.Sum256(value)) }

func hide(key string) string {
	user, _, named := strings.Cut(key, "-")
	if !named {
		user = "another user"
	}
	return user + digest([]byte(key))
}

// VisibleKey returns the routing key in header filters, or "" if it is absent or hidden.
func VisibleKey(headers map[string]string) string {
	if strings.Contains(headers[KeyHeader], digestMark) {
		return ""
	}
	return headers[KeyHeader]
}

// describeKey formats key with plain or, if it is hidden, the name of its user with hidden.
func describeKey(key, plain, hidden string) string {
	if user, _, isHidden := strings.Cut(key, digestMark); isHidden {
		return fmt.Sprintf(hidden, user)
	}
	return fmt.Sprintf(plain, key)
}
