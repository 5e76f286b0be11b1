package inspector

import (
	"encoding/base64"
	"encoding/json"
	"regexp"
	"slices"
	"strings"
	"time"
)

// maxTokens is the number of tokens that are decoded in a message.
const maxTokens = 8

// jwtPattern matches the header and claims of a JSON Web Token (RFC 7519).
var jwtPattern = regexp.MustCompile(`(eyJ[\w-]+)\.(eyJ[\w-]+)\.`)

// A Token is a decoded JSON Web Token. Its signature has not been verified.
type Token struct {
	// Header and Claims are indented JSON.
	Header, Claims string
	// Expires is zero without the claim "exp".
	Expires time.Time
}

// decodeTokens returns the distinct tokens in a revealed message and its target.
func decodeTokens(target string, m maskedMessage) (tokens []Token) {
	texts := []string{target}
	for _, f := range m.header {
		texts = append(texts, f.Value)
	}
	for _, match := range jwtPattern.FindAllStringSubmatch(strings.Join(append(texts, m.body), "\n"), maxTokens) {
		t := Token{Header: decodeSegment(match[1]), Claims: decodeSegment(match[2])}
		var claims struct{ Exp int64 }
		if json.Unmarshal([]byte(t.Claims), &claims) == nil && claims.Exp > 0 {
			t.Expires = time.Unix(claims.Exp, 0)
		}
		if t.Header != "" && t.Claims != "" && !slices.Contains(tokens, t) {
			tokens = append(tokens, t)
		}
	}
	return tokens
}

// decodeSegment returns "" unless segment is encoded JSON of a size that can be shown.
func decodeSegment(segment string) string {
	data, err := base64.RawURLEncoding.DecodeString(segment)
	if text, ok := indentJSON(string(data)); ok && err == nil && len(text) <= maxShown {
		return text
	}
	return ""
}
