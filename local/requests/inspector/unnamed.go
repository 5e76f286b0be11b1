// This file finds the credentials that no field's name gives away.

package inspector

import (
	"path"
	"slices"
	"strings"
	"unicode"

	"google.golang.org/protobuf/encoding/protowire"

	"trivet/client/capture"
	"trivet/internal/http/http1"
	"trivet/internal/lazyregexp"
)

// issuerPrefixes begin the tokens of AWS, Google, GitHub, GitLab, Stripe, OpenAI and Slack.
const issuerPrefixes = `AKIA AIza ghp_ gho_ ghs_ ghu_ ghr_ github_pat_ glpat- sk_live_ sk_test_ rk_live_ whsec_
	sk-proj- xoxa- xoxb- xoxp-`

var (
	privateKeyStart = lazyregexp.New(`^-----BEGIN[ +%0-9A-Z]*PRIVATE[ +%0-9A-Z]*-----`)

	// linkStems mark a segment of a path after which a link carries its token.
	linkStems = newWordSet("activat confirm hook invit magic password reset secret share token unsubscribe verif")
	// plainSegment matches words, or the number of a row.
	plainSegment = lazyregexp.New(`^(?:[a-z]{1,15}\d?(?:[-_.][a-z]{1,15}\d?)*|[A-Z]?[a-z]{2,}(?:[A-Z][a-z]{2,})+|\d{1,12})$`)
	longHex      = lazyregexp.New(`^[[:xdigit:]]{32,}$`)

	loginMethod = lazyregexp.New(`(?i)log_?in|sign_?(in|up)|authenticate|register|password|credential|secret|token`)
)

// findPrivateKey examines the PEM block that may begin at s[start].
func findPrivateKey(s string, start int) span {
	if !strings.HasPrefix(s[start:], "-----BEGIN") {
		return span{}
	}
	label := privateKeyStart.FindString(s[start:min(len(s), start+maxName)])
	if label == "" {
		return span{}
	}
	key := spanUntil(s, start+len(label), "-----")
	return spanUntil(s[:key.end], key.start, `"`) // in JSON, a key without its end must not take the rest
}

// findIssuedToken examines the text at s[start], which has one of issuerPrefixes.
func findIssuedToken(s string, start int) span {
	const minToken = 20
	if start > 0 && tokenBytes[s[start-1]] { // it is within a word
		return span{}
	}
	if end := len(s) - len(tokenBytes.trimLeft(s[start:])); end-start >= minToken {
		return span{start: start, end: end}
	}
	return span{}
}

// findInURL returns the credentials in a URL or a target, with the tokens in its path.
func (c finder) findInURL(s string) []span {
	// reach is the number of segments after that of a link which may be its token, as in /reset/USER/TOKEN.
	const reach = 2
	spans, offset, left := c.findInText(s), 0, 0
	for segment := range strings.SplitSeq(s[:spanUntilAny(s, 0, pathEnds).end], "/") {
		followsLink := left > 0 && len(segment) >= minEcho && !plainSegment.MatchString(segment)
		if followsLink || looksRandom(segment) {
			spans = append(spans, span{start: offset, end: offset + len(segment)})
		} else if wordBytes.hasAll(segment) && linkStems.occursIn(strings.ToLower(segment)) { // one with a dot is a gRPC service
			left = reach + 1
		}
		offset, left = offset+len(segment)+1, left-1
	}
	return slices.DeleteFunc(spans, func(sp span) bool { return c.isInRoute(s[sp.start:sp.end]) })
}

// isInRoute reports whether the user has typed text as a segment of a route.
func (c finder) isInRoute(text string) bool {
	return slices.ContainsFunc(c.Routes, func(route string) bool {
		segments := strings.Split(route, "/")
		return slices.Contains(segments, text) || slices.Contains(segments, string(http1.AppendUnescaped(nil, []byte(text))))
	})
}

// looksRandom reports whether a segment has enough chance in it to grant access. A UUID usually only names something.
func looksRandom(segment string) bool {
	const minRandom = 22
	if len(segment) < minRandom || !wordBytes.hasAll(segment) {
		return false
	}
	has := func(is func(rune) bool) bool { return strings.ContainsFunc(segment, is) }
	// Identifiers in camel case have a digit at the end, if any.
	hasInnerDigit := strings.ContainsFunc(strings.TrimRight(segment, "0123456789"), unicode.IsDigit)
	return longHex.MatchString(segment) || (hasInnerDigit && has(unicode.IsUpper) && has(unicode.IsLower))
}

// isProtoLogin reports whether e sends protobuf, whose fields have no names, to a method that takes credentials.
func isProtoLogin(e *capture.Exchange) bool {
	kind := strings.ToLower(e.Request.Header.Get("content-type"))
	isProto := (strings.Contains(kind, "proto") || isFramed(e.Request.Header)) && !strings.Contains(kind, "json")
	target, _, _ := strings.Cut(e.Target, "?")
	return isProto && loginMethod.MatchString(path.Base(target))
}

// findProtoTexts returns the fields of a protobuf body that hold text or bytes.
func findProtoTexts(header capture.Fields, body []byte) (spans []span) {
	if !isFramed(header) {
		return appendProtoTexts(nil, body, 0, 0)
	}
	for rest := body; len(rest) >= grpcPrefixSize; {
		offset := len(body) - len(rest) + grpcPrefixSize
		var message []byte
		message, rest, _ = cutFrame(rest)
		spans = appendProtoTexts(spans, message, offset, 0)
	}
	return spans
}

// appendProtoTexts adds the texts in value, which is at offset in the body and within depth messages.
func appendProtoTexts(spans []span, value []byte, offset, depth int) []span {
	if depth > maxDepth || !IsProto(value) || (depth > 0 && isText(string(value))) {
		return append(spans, span{start: offset, end: offset + len(value)})
	}
	for len(value) > 0 {
		_, kind, size := protowire.ConsumeField(value)
		if kind == protowire.BytesType {
			_, _, tagSize := protowire.ConsumeTag(value)
			field, _ := protowire.ConsumeBytes(value[tagSize:])
			spans = appendProtoTexts(spans, field, offset+size-len(field), depth+1)
		}
		value, offset = value[size:], offset+size
	}
	return spans
}
