package httppath

import (
	"bytes"
	"hash/maphash"
	"slices"

	"trivet/internal/http/http1"
	"trivet/internal/lazyregexp"
	"trivet/internal/recent"
)

const (
	// ID stands for any value of a segment.
	ID = "{id}"
	// ellipsis stands for the segments that a route lacks.
	ellipsis = "…"

	maxSegments = 10
	// MaxRPCPath is more than the length of any method's full name, in bytes.
	MaxRPCPath = 256

	// The first fewTokens below one parent get a label at once. Later ones get it when they recur.
	fewTokens = 20
	// If more than manyTokens recur below one parent, they are the values of a parameter, and none gets a label.
	manyTokens = 32
)

// A Request is what the route of a request depends on.
type Request struct {
	// Target is as in the request's first line. Truncated says that its end is missing.
	Target    []byte
	Truncated bool
	// Templates has the routes that the server declares. It may be nil.
	Templates *Templates
	// Observer identifies who has seen the request. No observer's requests affect the routes of another.
	Observer uint64
}

// A Namer names the routes of a stream of requests. It remembers tokens, to tell the few that are routes, such as
// those of webhooks, from the many that are IDs. The zero value is ready to use. It is not safe for concurrent use.
type Namer struct {
	// sightings counts each token up to two, and parents the tokens that have followed each beginning of a route.
	sightings recent.Map[uint8]
	parents   recent.Map[tokenCounts]
	path      []byte // scratch space
	// isAlone is set if there is only one request, which cannot show that a token is a route.
	isAlone bool
}

type tokenCounts struct{ all, recurring uint8 }

// AppendRoute is like [Namer.Append] for a request on its own, in which every token is an ID.
func AppendRoute(dst, target []byte, truncated bool) []byte {
	n := Namer{isAlone: true}
	dst, _ = n.Append(dst, Request{Target: target, Truncated: truncated})
	return dst
}

// Append appends the route of r to dst, as valid UTF-8. isFinal is false if the same request may later get another route.
func (n *Namer) Append(dst []byte, r Request) (_ []byte, isFinal bool) {
	if string(r.Target) == "*" {
		return append(dst, '*'), true
	}
	n.path = AppendPath(n.path[:0], r.Target)
	isCut := r.Truncated && !bytes.ContainsAny(r.Target, "?#")
	if template, ok := findTemplate(r.Templates, n.path, isCut); ok {
		return append(dst, template...), true
	}
	if len(n.path) == 0 || (!isCut && isRPC(n.path)) {
		return append(dst, n.path...), true
	}
	start, rest := len(dst), n.path[1:]
	isFinal = true
	for count, more := 0, true; more; count++ {
		var text []byte
		text, rest, more = bytes.Cut(rest, []byte("/"))
		dst = append(dst, '/')
		if count == maxSegments || (isCut && !more) {
			return append(dst, ellipsis...), isFinal
		}
		s := parseSegment(text)
		if s.kind == token {
			s.kind, isFinal = n.judgeToken(r.Observer, dst[start:], s.value), false
		}
		dst = s.appendTo(dst)
	}
	return dst, isFinal
}

// findTemplate also matches a path with a slash after a template, and keeps that slash.
func findTemplate(templates *Templates, path []byte, isCut bool) (string, bool) {
	template, ok := templates.match(path, isCut)
	trimmed, hasSlash := bytes.CutSuffix(path, []byte("/"))
	if ok || isCut || !hasSlash || len(trimmed) == 0 {
		return template, ok
	}
	template, ok = templates.match(trimmed, false)
	return template + "/", ok
}

var seed = maphash.MakeSeed()

// judgeToken counts a token that follows parent, and returns whether it is unsure or an identifier.
func (n *Namer) judgeToken(observer uint64, parent, value []byte) kind {
	if n.isAlone {
		return identifier
	}
	parentKey := maphash.Comparable(seed, observer) ^ maphash.Bytes(seed, parent)
	counts := n.parents.Get(parentKey)
	if counts.recurring > manyTokens {
		n.parents.Put(parentKey, counts)
		return identifier
	}
	key := parentKey + maphash.Bytes(seed, value)
	before := n.sightings.Get(key)
	switch before {
	case 0:
		counts.all = min(counts.all, fewTokens) + 1
	case 1:
		counts.recurring++
	}
	n.sightings.Put(key, min(before+1, 2))
	n.parents.Put(parentKey, counts)
	if before == 0 && counts.all > fewTokens {
		return identifier
	}
	return unsure
}

// AppendPath appends the path of a request's target to dst, as routes see it: without parameters such as
// ;jsessionid=, and decoded except for slashes. It appends nothing for the host of a CONNECT.
func AppendPath(dst, target []byte) []byte {
	for _, end := range [...]byte{'?', '#'} {
		if i := bytes.IndexByte(target, end); i >= 0 {
			target = target[:i]
		}
	}
	path, isPath := bytes.CutPrefix(target, []byte("/"))
	if !isPath {
		_, rest, isAbsolute := bytes.Cut(path, []byte("://"))
		if !isAbsolute {
			return dst
		}
		_, path, _ = bytes.Cut(rest, []byte("/"))
	}
	if bytes.IndexByte(path, '%') < 0 && bytes.IndexByte(path, ';') < 0 {
		return append(append(dst, '/'), path...)
	}
	for text := range bytes.SplitSeq(path, []byte("/")) {
		text, _, _ = bytes.Cut(text, []byte(";"))
		dst = append(dst, '/')
		start := len(dst)
		dst = http1.AppendUnescaped(dst, text)
		if bytes.IndexByte(dst[start:], '/') >= 0 {
			dst = append(dst[:start], bytes.ReplaceAll(dst[start:], []byte("/"), []byte("%2F"))...)
		}
	}
	return dst
}

// rpcPath matches /package.Service/Method, whose names come from a program. Connect and Twirp use it too.
// The package has no capitals, which tells it from a signed token such as a JWT.
var rpcPath = lazyregexp.New(`^(/twirp)?/([a-z][a-z0-9_]*\.)+[A-Z]\w*/[A-Z]\w*$`)

func isRPC(path []byte) bool {
	dot := bytes.IndexByte(path, '.')
	if dot <= 0 || len(path) > MaxRPCPath || bytes.IndexByte(path[dot:], '/') <= 0 || !rpcPath.Match(path) {
		return false
	}
	return !slices.ContainsFunc(bytes.FieldsFunc(path, func(r rune) bool { return r == '.' || r == '/' }), isJumbled)
}
