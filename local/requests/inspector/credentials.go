package inspector

import (
	"encoding/json"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"trivet/client/capture"
	"trivet/internal/http/http1"
	"trivet/internal/lazyregexp"
)

// maxName is the number of bytes examined of a field name. It keeps searches linear.
const maxName = 128

// siblingReach is the number of bytes around a value in which another field may name it.
const siblingReach = 4 * maxName

var (
	// secretStems mark a credential anywhere in a name.
	secretStems = newWordSet(`password passwd passphrase passcode secret token credential authorization authentication cookie signature
		assertion apikey privatekey accesskey accountkey signingkey encryptionkey sessionid sessid
		csrf xsrf wpnonce codeverifier samlresponse cardnumber`)
	// plainEndings are the last words of names that only describe a credential.
	plainEndings = strings.Fields("at count endpoint length method type")

	schemePattern = lazyregexp.New(`^(?i:basic|bearer|digest|negotiate|token) +`)
	// namingPattern matches an attribute that names the value in another attribute.
	namingPattern = lazyregexp.New(`\s(?i:name|id|key|property)=\\?["']?([\pL\w.:\[\]-]+)`)
	// namingMember is its counterpart in JSON.
	namingMember = lazyregexp.New(`"(?i:name|id|key|field)\\?"\s*:\s*\\?"([^"\\]+)`)
)

// A finder locates credentials, with the help of what the user has said about them. The zero value is ready.
type finder capture.Masking

// isSecretName reports whether a field with this name holds a credential.
func (c finder) isSecretName(name string) bool {
	isNamed := func(field string) bool {
		field = foldName(field)
		return field != "" && strings.Contains(foldName(name), field)
	}
	return isUsualSecretName(name) || slices.ContainsFunc(c.Fields, isNamed)
}

// foldName returns the letters and digits of a name in lower case, which are the same in all styles of naming.
func foldName(name string) string {
	return strings.Map(func(r rune) rune {
		if !unicode.IsLetter(r) && !unicode.IsDigit(r) {
			return -1
		}
		return unicode.ToLower(r)
	}, name)
}

// isUsualSecretName reports whether a field with this name usually holds a credential.
func isUsualSecretName(name string) bool {
	// joined has the words in lower case. The latest begins at start.
	joined, start := make([]byte, 0, 32), 0
	hasSecretWord, previous := false, ' '
	for _, r := range name {
		if unicode.IsLetter(r) {
			camelHump := unicode.IsUpper(r) && unicode.IsLower(previous)
			if camelHump || !unicode.IsLetter(previous) {
				hasSecretWord, start = hasSecretWord || isSecretWord(joined[start:]), len(joined)
			}
			joined = utf8.AppendRune(joined, unicode.ToLower(r))
		}
		previous = r
	}
	last := joined[start:]
	return (hasSecretWord || isSecretWord(last) || secretStems.occursIn(string(joined))) && !slices.Contains(plainEndings, string(last))
}

// isSecretWord reports whether a whole word in lower case marks a credential.
func isSecretWord(word []byte) bool {
	switch string(word) {
	case "auth", "bearer", "cvc", "cvv", "hmac", "jwt", "otp", "pass", "pin", "pw", "pwd", "session", "sid", "sig", "totp":
		return true
	}
	return false
}

// beginsForm reports whether s begins like a URL-encoded form.
func beginsForm(s string) bool {
	const maxFormName = 256
	s = s[:min(len(s), maxFormName+1)]
	rest := formNameBytes.trimLeft(s)
	return len(rest) < len(s) && strings.HasPrefix(rest, "=")
}

// A span locates a credential. The zero value means none.
type span struct {
	start, end int
	// bare marks a JSON value other than a string, whose replacement needs quotes.
	bare bool
}

// findInField returns the credentials in a header value, in order.
func (c finder) findInField(f capture.Field) []span {
	switch {
	case f.Value == "", f.Is("access-control-allow-credentials", "idempotency-key", "sec-websocket-key"):
		// These names only look like the names of credentials.
	case f.Is("cookie"):
		return findCookies(f.Value)
	case f.Is("set-cookie"):
		pair, _, _ := strings.Cut(f.Value, ";")
		return findCookies(pair)
	case c.isSecretName(f.Name),
		strings.EqualFold(f.Name[max(0, len(f.Name)-len("-key")):], "-key"),
		strings.HasPrefix(f.Value, "Bearer ") && !f.Is("www-authenticate"):
		return []span{{start: len(schemePattern.FindString(f.Value)), end: len(f.Value)}}
	case f.Is("sec-websocket-protocol") && strings.ContainsAny(f.Value, ",.") && c.isSecretName(f.Value):
		// Browsers cannot set other headers for a WebSocket, so they send "bearer, TOKEN".
		return []span{{end: len(f.Value)}}
	case f.Is("referer", "location"):
		return c.findInURL(f.Value)
	}
	return c.findInText(f.Value)
}

func findCookies(header string) (spans []span) {
	offset := 0
	for pair := range strings.SplitSeq(header, ";") {
		if start := strings.IndexByte(pair, '=') + 1; start < len(pair) {
			spans = append(spans, span{start: offset + start, end: offset + len(pair)})
		}
		offset += len(pair) + 1
	}
	return spans
}

// findInText returns the credentials in a URL or a body, in order. It looks for all
// syntaxes at once and requires no valid document, because bodies are often mislabeled,
// nested or truncated.
func (c finder) findInText(s string) []span { return c.findCredentials(s, false) }

// isAmidText reports whether s[i] is part of more text than random bytes usually form.
func isAmidText(s string, i int) bool {
	const minText = 10
	for start := max(0, i-minText+1); start <= min(i, len(s)-minText); start++ {
		if isText(s[start : start+minText]) {
			return true
		}
	}
	return false
}

// clues are the texts at which findCredentials looks closer.
var clues = newWordSet(": = % < ----- eyJ be bE Be BE " + issuerPrefixes)

// findCredentials implements findInText. In binary data, such as an image, it ignores matches by chance.
func (c finder) findCredentials(s string, binary bool) (spans []span) {
	isForm := beginsForm(s)
	for i := clues.index(s); i < len(s); i += 1 + clues.index(s[i+1:]) {
		var found span
		switch s[i] {
		case ':':
			found = c.findAfterColon(s, i)
		case 'B', 'b':
			found = findBearerToken(s, i)
		case '=':
			found = c.findParameter(s, i, isForm)
		case '%':
			found = c.findEscapedValue(s, i)
		case '<':
			found = c.findElementText(s, i)
		case '-':
			found = findPrivateKey(s, i)
		case 'e': // a JSON Web Token, if it has three parts
			end := len(s) - len(tokenBytes.trimLeft(s[i:]))
			if strings.Count(s[i:end], ".") >= 2 {
				found = span{start: i, end: end}
			}
			i = end - 1
		default:
			found = findIssuedToken(s, i)
		}
		if found.end > found.start && (!binary || isAmidText(s, i)) {
			spans, i = append(spans, found), found.end-1
		}
	}
	return spans
}

// findAfterColon examines the URL, the JSON member or the literal whose colon is at s[colon].
func (c finder) findAfterColon(s string, colon int) span {
	if strings.HasPrefix(s[colon:], "://") {
		return findURLPassword(s, colon+len("://"))
	}
	if strings.HasSuffix(spaceBytes.trimRight(s[:colon]), `"`) {
		return c.findJSONValue(s, colon)
	}
	return c.findLiteralValue(s, colon)
}

const (
	whiteSpace      = " \t\r\n"
	wordCharacters  = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_-"
	tokenCharacters = wordCharacters + "."
)

var (
	spaceBytes     = newByteSet(whiteSpace)
	wordBytes      = newByteSet(wordCharacters)
	tokenBytes     = newByteSet(tokenCharacters)
	bearerBytes    = newByteSet(tokenCharacters + "~+/=|")
	parameterBytes = newByteSet(tokenCharacters + "%[]+")
	formNameBytes  = newByteSet(tokenCharacters + "%[]/?")

	// valueEnds holds the bytes that end a parameter in a URL within other text.
	valueEnds     = newByteSet(`&"<>\` + whiteSpace)
	scalarEnds    = newByteSet(",]}" + whiteSpace)
	lineEnds      = newByteSet("\r\n")
	literalEnds   = newByteSet("'\n")
	partNameEnds  = newByteSet(";\r\n")
	tagEnds       = newByteSet("<>")
	tagNameEnds   = newByteSet(">/" + whiteSpace)
	authorityEnds = newByteSet(`/?"` + whiteSpace)
	pathEnds      = newByteSet("?#")
)

func spanUntil(s string, start int, delimiter string) span {
	value, _, _ := strings.Cut(s[start:], delimiter)
	return span{start: start, end: start + len(value)}
}

func spanUntilAny(s string, start int, delimiters *byteSet) span {
	return span{start: start, end: start + delimiters.index(s[start:])}
}

func lastBytes(s string) string { return s[max(0, len(s)-maxName):] }

// findJSONValue examines the member whose colon is at s[colon].
func (c finder) findJSONValue(s string, colon int) span {
	before := strings.TrimSuffix(lastBytes(spaceBytes.trimRight(s[:colon])), `"`)
	name, nested := strings.CutSuffix(before[strings.LastIndexByte(before, '"')+1:], `\`)
	if strings.Contains(name, `\`) {
		name = unescapeName(name)
	}
	value := spaceBytes.trimLeft(s[colon+1:])
	start := len(s) - len(value)
	switch {
	case value == "" || (!c.isSecretName(name) && !c.isNamedBySibling(s, colon, name)):
		return span{}
	case nested && strings.HasPrefix(value, `\"`): // a document within a string
		return span{start: start + 2, end: findNestedStringEnd(s, start+2)}
	case nested:
		return span{start: start, end: findStringEnd(s, start)}
	case value[0] == '"':
		return span{start: start + 1, end: findStringEnd(s, start+1)}
	case value[0] == '{', value[0] == '[':
		return span{start, findCompositeEnd(s, start), true}
	case strings.HasSuffix(strings.ToLower(name), "tokens"): // a count
	default:
		if end := spanUntilAny(s, start, scalarEnds).end; !slices.Contains([]string{"true", "false", "null"}, s[start:end]) {
			return span{start, end, true}
		}
	}
	return span{}
}

// unescapeName decodes the name of a JSON member. An invalid one stays as it is.
func unescapeName(name string) string {
	_ = json.Unmarshal([]byte(`"`+name+`"`), &name)
	return name
}

// isNamedBySibling reports whether another member of the same object names the one whose colon is at
// s[colon] as a credential, as in {"name": "password", "value": "..."}.
func (c finder) isNamedBySibling(s string, colon int, name string) bool {
	if !strings.EqualFold(name, "value") {
		return false
	}
	before := s[max(0, colon-siblingReach):colon]
	after, _, _ := strings.Cut(s[colon:min(len(s), colon+siblingReach)], "}")
	siblings := namingMember.FindAllStringSubmatch(before[strings.LastIndexAny(before, "{}")+1:]+after, -1)
	return slices.ContainsFunc(siblings, func(match []string) bool { return c.isSecretName(match[1]) })
}

// findLiteralValue examines a member of GraphQL, YAML, JavaScript or Python whose colon is at
// s[colon]. To avoid masking prose, the value must be quoted or the name must begin a line.
func (c finder) findLiteralValue(s string, colon int) span {
	before := strings.TrimSuffix(lastBytes(s[:colon]), "'")
	lead := tokenBytes.trimRight(before)
	value := strings.TrimLeft(s[colon+1:], " ")
	if len(value) < 2 || !c.isSecretName(before[len(lead):]) {
		return span{}
	}
	switch start, indent := len(s)-len(value), strings.TrimRight(lead, " -"); {
	case value[0] == '"' && strings.IndexByte(",:]}"+whiteSpace, value[1]) >= 0: // the end of a JSON string
	case value[0] == '"':
		return span{start: start + 1, end: findStringEnd(s, start+1)}
	case strings.HasPrefix(value, `\"`):
		return span{start: start + 2, end: findNestedStringEnd(s, start+2)}
	case value[0] == '\'':
		return spanUntilAny(s, start+1, literalEnds)
	case start > colon+1 && (indent == "" || strings.HasSuffix(indent, "\n")):
		return spanUntilAny(s, start, lineEnds)
	}
	return span{}
}

// findBearerToken examines an authorization scheme at s[start], whatever its field is called.
func findBearerToken(s string, start int) span {
	const scheme, minToken = "bearer ", 16 // longer than the words of prose
	token := min(len(s), start+len(scheme))
	if !strings.EqualFold(s[start:token], scheme) {
		return span{}
	}
	if end := len(s) - len(bearerBytes.trimLeft(s[token:])); end-token >= minToken {
		return span{start: token, end: end}
	}
	return span{}
}

func findStringEnd(s string, i int) int {
	for ; i < len(s) && s[i] != '"'; i++ {
		if s[i] == '\\' {
			i++
		}
	}
	return min(i, len(s))
}

func findNestedStringEnd(s string, i int) int {
	for ; i < len(s) && s[i] != '"' && !strings.HasPrefix(s[i:], `\"`); i++ {
		if strings.HasPrefix(s[i:], `\\\`) {
			i += 3
		}
	}
	return min(i, len(s))
}

func findCompositeEnd(s string, i int) int {
	for depth := 0; i < len(s); i++ {
		switch s[i] {
		case '"':
			i = findStringEnd(s, i+1)
		case '{', '[':
			depth++
		case '}', ']':
			depth--
			if depth == 0 {
				return i + 1
			}
		}
	}
	return len(s)
}

// isSecretParameter examines the percent-encoded name at the end of s.
func (c finder) isSecretParameter(s string) bool {
	s = lastBytes(s)
	name := s[len(parameterBytes.trimRight(s)):]
	if strings.Contains(name, "%") {
		name = string(http1.AppendUnescaped(nil, []byte(name)))
		name = name[strings.LastIndexAny(name, `?&"`)+1:]
	}
	// Google's API keys and OAuth's authorization codes have these names.
	return name == "key" || name == "code" || c.isSecretName(name)
}

// findParameter examines the parameter or attribute whose equals sign is at s[equals].
func (c finder) findParameter(s string, equals int, isForm bool) span {
	switch before, value := s[:equals], s[equals+1:]; {
	case strings.HasSuffix(before, "name") && strings.Contains(lastBytes(before), "form-data;") && !strings.HasSuffix(before, "filename"):
		return c.findPart(s, equals+1)
	case value == "" || (!c.isSecretParameter(before) && !c.isSecretAttribute(s, equals)):
		return span{}
	case isForm:
		return spanUntil(s, equals+1, "&")
	case strings.HasPrefix(value, `",`), strings.HasPrefix(value, `"}`): // the end of a JSON string
		return span{}
	case strings.HasPrefix(value, `\"`): // markup within a string
		return span{start: equals + 3, end: findNestedStringEnd(s, equals+3)}
	case value[0] == '"', value[0] == '\'':
		return spanUntil(s, equals+2, value[:1])
	}
	return spanUntilAny(s, equals+1, valueEnds)
}

// isSecretAttribute reports whether another attribute of the same tag names the one whose equals
// sign is at s[equals] as a credential, as in <meta name="csrf-token" content="...">.
func (c finder) isSecretAttribute(s string, equals int) bool {
	before := s[max(0, equals-siblingReach):equals]
	if !strings.HasSuffix(before, "value") && !strings.HasSuffix(before, "content") {
		return false
	}
	open := strings.LastIndexAny(before, "<>")
	if open < 0 || before[open] != '<' {
		return false
	}
	after, _, _ := strings.Cut(s[equals:min(len(s), equals+siblingReach)], ">")
	return slices.ContainsFunc(namingPattern.FindAllStringSubmatch(before[open:]+after, -1), func(match []string) bool {
		// Rails and Spring also publish the names under which they expect the token.
		return c.isSecretName(match[1]) && !strings.HasSuffix(match[1], "-param") && !strings.HasSuffix(match[1], "_header")
	})
}

// findEscapedValue examines a URL or JSON document within a parameter, at s[percent].
func (c finder) findEscapedValue(s string, percent int) span {
	for _, separator := range []string{"%3D", "%22%3A", "%22:"} {
		if end := min(len(s), percent+len(separator)); strings.EqualFold(s[percent:end], separator) && c.isSecretParameter(s[:percent]) {
			return spanUntilAny(s, end, valueEnds)
		}
	}
	return span{}
}

// findPart examines the part of a multipart form whose name begins at s[start].
func (c finder) findPart(s string, start int) span {
	if !c.isSecretName(s[start:spanUntilAny(s, start, partNameEnds).end]) {
		return span{}
	}
	newline, delimiter := "\r\n", "--"
	if first, _, ok := strings.Cut(s[:min(len(s), maxName)], "\n"); ok && strings.HasPrefix(first, "--") {
		if delimiter, ok = strings.CutSuffix(first, "\r"); !ok {
			newline = "\n"
		}
	}
	head := spanUntil(s, start, newline+newline)
	content := spanUntil(s, min(len(s), head.end+2*len(newline)), newline+delimiter)
	if content.end > content.start || head.end-start < maxName {
		return content
	}
	return head // malformed; skipping it keeps the search linear
}

// findElementText examines the XML element that begins at s[open].
func (c finder) findElementText(s string, open int) span {
	end := spanUntilAny(s, open+1, tagEnds).end
	if end == len(s) || s[end] != '>' || s[end-1] == '/' {
		return span{}
	}
	name := s[open+1 : spanUntilAny(s, open+1, tagNameEnds).end]
	if !c.isSecretName(name[strings.IndexByte(name, ':')+1:]) {
		return span{}
	}
	if attributes := c.findInText(s[open+1 : end]); len(attributes) > 0 {
		return spanUntil(s, open+1+attributes[0].start, "</"+name)
	}
	if strings.HasPrefix(s, "{") { // a tag in a JSON string may never be closed
		return span{start: end + 1, end: findStringEnd(s, end+1)}
	}
	return spanUntil(s, end+1, "</"+name)
}

// findURLPassword examines the authority that begins at s[start].
func findURLPassword(s string, start int) span {
	authority := s[start:spanUntilAny(s, start, authorityEnds).end]
	if at := strings.LastIndexByte(authority, '@'); at >= 0 {
		return span{start: start + strings.IndexByte(authority[:at], ':') + 1, end: start + at}
	}
	return span{}
}
