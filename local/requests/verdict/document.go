package verdict

import (
	"cmp"
	"fmt"
	"html"
	"maps"
	"slices"
	"strings"
	"unicode/utf8"

	"trivet/internal/lazyregexp"
	"trivet/local/requests/inspector"
)

// A document is the part of a response that is compared.
type document struct {
	// header has a string for each lower-case name. Set-Cookie has an object for each cookie.
	header map[string]any
	// body is a tree as from encoding/json, a string for other text, or a blob.
	body any
	// aside has the parts that a rule of thumb keeps out of header and body. A difference in them is only listed.
	aside aside
}

// A blob is data that has neither fields nor words.
type blob string

// characterReference matches a character of HTML by number. Sites spell addresses so at random, against spam.
var characterReference = lazyregexp.New(`&#(\d+|[xX][[:xdigit:]]+);`)

// newDocument returns the response of d without the ignored parts. isLive says that the baseline can
// show which headers change by themselves.
func (m *memo) newDocument(d inspector.Detail, isLive bool) document {
	body := m.cleanBody(d)
	c := cleaner{rules: m.rules, aside: maps.Clone(body.aside), needsPaths: true}
	header := c.cleanHeader(d, isLive)
	return document{header: header, body: body.cleaned, aside: c.aside}
}

// listMasked returns the fields that have a masked value, sorted. isBinary says that the body is not text.
func (d document) listMasked(isBinary bool) []string {
	fields := map[string]bool{}
	var visit func(path string, v any)
	visit = func(path string, v any) {
		switch v := v.(type) {
		case string, blob:
			if text := fmt.Sprint(v); strings.Contains(text, maskedValue) || (isBinary && strings.Contains(text, maskedBytes)) {
				fields[cmp.Or(path, wholeBody)] = true
			}
		case []any:
			for _, item := range v {
				visit(cmp.Or(path, ".")+"[]", item)
			}
		case map[string]any:
			for key, member := range v {
				visit(joinField(path, key), member)
			}
		}
	}
	visit("", d.body)
	for name, value := range d.header {
		visit(headerPrefix+name, value)
	}
	return slices.Sorted(maps.Keys(fields))
}

// decodeBody returns the response of d as a value for document.body. Several gRPC messages form a list.
func (rules Rules) decodeBody(d inspector.Detail, decoder *treeDecoder) any {
	isProto := isProtobuf(d.Response.Header.Get("content-type"))
	var parts []any
	for _, part := range d.Response.Parts() {
		if isProto && inspector.IsProto([]byte(part)) {
			parts = append(parts, decodeProto([]byte(part), rules.Schema[d.FullTarget]))
		} else {
			parts = append(parts, decoder.decodeData(d.Response.ToUTF8(part)))
		}
	}
	if len(parts) == 1 {
		return parts[0]
	}
	return parts
}

func isProtobuf(contentType string) bool {
	return (strings.Contains(contentType, "proto") || strings.Contains(contentType, "grpc")) && !strings.Contains(contentType, "json")
}

// decodeData returns the tree of JSON, any other text as a string, or else a blob.
func decodeData(data string) any { return new(treeDecoder).decodeData(data) }

func (t *treeDecoder) decodeData(data string) any {
	if tree, ok := t.decode(data); ok {
		return tree
	}
	if utf8.ValidString(data) && !strings.ContainsRune(data, 0) {
		return characterReference.ReplaceAllStringFunc(data, decodeReference)
	}
	return blob(data)
}

// decodeReference returns the character of a reference, unless that would be markup.
func decodeReference(reference string) string {
	if character := html.UnescapeString(reference); html.EscapeString(character) == character {
		return character
	}
	return reference
}
