package verdict

import (
	"encoding/base64"
	"encoding/json"
	"maps"
	"slices"
	"strings"

	"trivet/internal/lazyregexp"
)

var (
	// signedToken matches a JSON Web Token, or another value with a signature after a dot or a colon. It has a time
	// in seconds, so it stands still while a request is repeated.
	signedToken = lazyregexp.New(`eyJ[\w-]+\.[\w-]+\.|[.:][\w-]{5,}[.:][\w-]{27,}$`)
	// forgeryName matches the names of tokens against forgery, which may last as long as a process or a session.
	forgeryName = lazyregexp.New(`(?i)csrf|xsrf|authenticity|verificationtoken|wpnonce`)
	// uniqueClaim matches the names of the claims that identify a token or a session.
	uniqueClaim = lazyregexp.New(`(?i)^(jti|nonce|sid|session(_?(id|state))?)$|csrf|xsrf`)
)

// isRenewedToken reports whether a finding in a masked value is between two tokens that say the same.
func (v *view) isRenewedToken(f finding) bool {
	if signedToken.MatchString(f.was) && signedToken.MatchString(f.now) {
		return v.haveSameContent(f.was, f.now)
	}
	return areRandom(f.was, f.now) && forgeryName.MatchString(f.Field+" "+f.claim.anchor+" "+f.context)
}

// haveSameContent compares two signed tokens. Their last two parts may be a time and a signature.
func (v *view) haveSameContent(a, b string) bool {
	isSeparator := func(r rune) bool { return r == '.' || r == ':' }
	was, now := strings.FieldsFunc(a, isSeparator), strings.FieldsFunc(b, isSeparator)
	if len(was) != len(now) {
		return false
	}
	for i := range was {
		wasClaims, nowClaims := decodeClaims(was[i]), decodeClaims(now[i])
		isSeal := wasClaims == nil && nowClaims == nil && i >= max(len(was)-2, 1)
		if was[i] != now[i] && !isSeal && !v.areSameClaims(wasClaims, nowClaims) {
			return false
		}
	}
	return true
}

// decodeClaims returns the members of a JSON object in base64url, or nil.
func decodeClaims(part string) (claims map[string]json.RawMessage) {
	data, err := base64.RawURLEncoding.DecodeString(strings.TrimRight(part, "="))
	if err != nil || json.Unmarshal(data, &claims) != nil {
		return nil
	}
	return claims
}

// areSameClaims allows for times that have moved with the clock, and for new random IDs of the token itself.
func (v *view) areSameClaims(was, now map[string]json.RawMessage) bool {
	differs := func(name string) bool {
		a, b := strings.Trim(string(was[name]), `"`), strings.Trim(string(now[name]), `"`)
		isNewID := uniqueClaim.MatchString(name) && areRandom(a, b)
		return a != b && !isNewID && !v.elapsed.hasAdvanced(a, b)
	}
	return was != nil && len(was) == len(now) && !slices.ContainsFunc(slices.Collect(maps.Keys(was)), differs)
}
