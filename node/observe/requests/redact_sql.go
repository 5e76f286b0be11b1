// The files redact*.go reduce URLs and SQL statements to their shapes, which group well and hold
// no secrets. Input may be truncated or malformed; where its meaning is in doubt, the output
// ends in [ellipsis]. Output is valid UTF-8 of bounded length.

package requests

import (
	"bytes"
	"strings"
	"unicode/utf8"
)

// ellipsis ends a text that was truncated.
const ellipsis = "…"

// A sqlDialect selects the rules for quotes and comments.
type sqlDialect int

// Dialects. dialectMySQL includes MariaDB.
const (
	dialectPostgreSQL sqlDialect = iota
	dialectMySQL
)

// maxSQL limits the output of appendSQL, in bytes without the ellipsis.
const maxSQL = 1024

// appendSQL appends sql to dst without comments, with single spaces, and with "?" for each
// literal, parameter, or list of them. It also returns the statement's first word in upper
// case. If that is not a word with which statements begin, it appends nothing and returns "".
// truncated says that the end of sql is missing.
//
// The lexers of tracing libraries are not used because they guess where this lexer stops, and
// pass on the text of nested comments and of comments that touch a name or an operator.
func appendSQL(dst, sql []byte, dialect sqlDialect, truncated bool) (out []byte, verb string) {
	out = dst
	r := sqlRedactor{start: len(dst), firstString: -1, truncated: truncated}
	for len(sql) > 0 {
		kind, n := scanToken(sql, dialect)
		text := sql[:n]
		sql = sql[n:]
		if kind == blank {
			r.space = true
			continue
		}
		if verb == "" && text[0] != '(' {
			verb = findVerb(text)
			if verb == "" {
				return dst, ""
			}
		}
		if verb == "SET" {
			kind = r.classifySetting(kind, text)
		}
		var more bool
		if out, more = r.appendToken(out, kind, text); !more {
			return append(out, ellipsis...), verb
		}
	}
	switch {
	case verb == "":
		return dst, ""
	case truncated:
		return append(out, ellipsis...), verb
	}
	return out[:len(dst)+len(bytes.TrimRight(out[len(dst):], "; "))], verb
}

// A sqlRedactor is the state of [appendSQL] between tokens. It does not hold the output, so that the
// caller's buffer can stay on the stack.
type sqlRedactor struct {
	// start is the offset of the statement in the output.
	start int
	// firstString is the length of the output after the first string, or -1.
	firstString int
	// space is set if white space or a comment precedes the next token.
	space bool
	// truncated is set if the end of the input is missing.
	truncated bool
	// inValue is set from the "=" or TO of a SET to the end of that value.
	inValue bool
}

// classifySetting returns the kind of a token of SET, whose values need no quotes or have those of a name.
func (r *sqlRedactor) classifySetting(kind tokenKind, text []byte) tokenKind {
	switch {
	case text[0] == ';', text[0] == ',':
		r.inValue = false
	case text[0] == '=', !r.inValue && bytes.EqualFold(text, []byte("to")):
		r.inValue = true
	case r.inValue && kind == verbatim && (isNameByte(text[0]) || len(text) > 1):
		return value
	}
	return kind
}

// appendToken appends a token that is not blank. more is false if the statement must be cut off here.
func (r *sqlRedactor) appendToken(out []byte, kind tokenKind, text []byte) (_ []byte, more bool) {
	if r.space && len(out) > r.start {
		out = append(out, ' ')
	}
	r.space = false
	size := len(out) - r.start
	if size >= maxSQL {
		return out, false
	}
	switch kind {
	case verbatim:
		if size+len(text) > maxSQL || !utf8.Valid(text) {
			return out, false
		}
		out = foldRows(append(out, text...), r.start)
	case value:
		out = appendValue(out, r.start)
	default:
		out = appendValue(out, r.start)
		if r.firstString < 0 {
			r.firstString = len(out)
		}
	}
	if kind == unterminated && !r.truncated {
		// With an unbalanced quote, any text after the first string may have been inside one.
		out = out[:min(r.firstString, len(out))]
	}
	return out, kind != unterminated && kind != ambiguous
}

// cutBeforeValues shortens a result of [appendSQL] to the names that precede its first condition, assignment or
// parenthesis. It is for a statement with an unknown name, which may be a value with the wrong quotes or with none.
func cutBeforeValues(statement string) string {
	end := strings.IndexAny(statement, "=<>(?|")
	if end < 0 {
		end = len(statement)
	}
	if i := strings.Index(strings.ToLower(statement[:end]), " where "); i >= 0 {
		end = min(end, i+1)
	}
	if end == len(statement) {
		return statement
	}
	return statement[:end] + ellipsis
}

// appendValue appends "?" to the statement at out[start:], unless that continues a list.
func appendValue(out []byte, start int) []byte {
	s := out[start:]
	// A minus after an operator or a comma is the sign of the value.
	if rest, ok := bytes.CutSuffix(s, []byte("-")); ok {
		if t := bytes.TrimRight(rest, " "); len(t) > 0 && strings.IndexByte("(,=<>", t[len(t)-1]) >= 0 {
			s = rest
		}
	}
	if t := bytes.TrimSuffix(s, []byte(" ")); bytes.HasSuffix(t, []byte("?,")) {
		return out[:start+len(t)-1]
	}
	return append(out[:start+len(s)], '?')
}

// foldRows removes a last "(?)" that repeats the one before it.
func foldRows(out []byte, start int) []byte {
	if out[len(out)-1] != ')' {
		return out
	}
	for _, rows := range []string{"(?), (?)", "(?),(?)"} {
		if bytes.HasSuffix(out[start:], []byte(rows)) {
			return out[:len(out)-len(rows)+len("(?)")]
		}
	}
	return out
}

type tokenKind int

const (
	blank    tokenKind = iota // white space or a comment
	verbatim                  // a keyword, name or operator
	value                     // a number, Boolean or parameter
	quoted                    // a string
	unterminated
	ambiguous // a string whose end depends on a setting, or that lacks an escape
)

// scanToken returns the kind and the length of the first token of b.
//
//nolint:gocognit // a lexer's flat switch, with one case for each kind of token
func scanToken(b []byte, dialect sqlDialect) (tokenKind, int) {
	c, next := b[0], byte(0)
	if len(b) > 1 {
		next = b[1]
	}
	mysql := dialect == dialectMySQL
	switch {
	case c <= ' ' || c == 0x7f:
		return blank, 1
	case c == '-' && next == '-' && mysql && len(b) > 2 && b[2] > ' ':
		return ambiguous, 2 // two signs, or a comment that lacks its space
	case (c == '-' && next == '-') || (c == '#' && mysql):
		return blank, span(b, func(c byte) bool { return c != '\n' && (mysql || c != '\r') })
	case c == '/' && next == '*':
		return blank, commentLength(b, !mysql)
	case c == '\'' || (c == '"' && mysql):
		return scanString(b, 0, false)
	case next == '\'' && strings.IndexByte("bBeEnNxX", c) >= 0:
		return scanString(b, 1, c|0x20 == 'e' && !mysql)
	case c == '"' || c == '`':
		if n := bytes.IndexByte(b[1:], c); n >= 0 && !bytes.ContainsAny(b[1:1+n], "'\x00") {
			return verbatim, n + 2
		}
		return unterminated, len(b)
	case isDigit(c) || (c == '.' && isDigit(next)) || (c == '$' && isDigit(next)):
		return value, numberLength(b)
	case c == '?' && mysql:
		return value, 1
	case c == '$':
		return scanDollarString(b)
	case isNameByte(c):
		n := span(b, isNameByte)
		if bytes.EqualFold(b[:n], []byte("true")) || bytes.EqualFold(b[:n], []byte("false")) {
			return value, n
		}
		return verbatim, n
	}
	return verbatim, 1
}

// scanString scans a string that opens at b[start]. escapes says that a backslash is certain
// to be an escape; otherwise standard_conforming_strings or NO_BACKSLASH_ESCAPES decides.
func scanString(b []byte, start int, escapes bool) (tokenKind, int) {
	quote := b[start]
	for i := start + 1; i < len(b); i++ {
		var next byte
		if i+1 < len(b) {
			next = b[i+1]
		}
		switch {
		case b[i] == '\\' && next == quote && !escapes:
			return ambiguous, i
		case b[i] == '\\' || (b[i] == quote && next == quote):
			i++
		case b[i] == quote && isNameByte(next):
			return ambiguous, i // as in 'O'Brien'
		case b[i] == quote:
			return quoted, i + 1
		}
	}
	return unterminated, len(b)
}

func scanDollarString(b []byte) (tokenKind, int) {
	n := 1 + span(b[1:], func(c byte) bool { return c != '$' && isNameByte(c) })
	if n == len(b) || b[n] != '$' {
		return value, n
	}
	tag := b[:n+1]
	if i := bytes.Index(b[len(tag):], tag); i >= 0 {
		return quoted, i + 2*len(tag)
	}
	return unterminated, len(b)
}

func commentLength(b []byte, nests bool) int {
	depth := 1
	for i := 2; i+1 < len(b); i++ {
		switch {
		case b[i] == '*' && b[i+1] == '/':
			depth, i = depth-1, i+1
		case b[i] == '/' && b[i+1] == '*' && nests:
			depth, i = depth+1, i+1
		}
		if depth == 0 {
			return i + 1
		}
	}
	return len(b)
}

// numberLength includes any letters, for hexadecimal digits and exponents.
func numberLength(b []byte) int {
	for i := 1; i < len(b); i++ {
		exponentSign := (b[i] == '-' || b[i] == '+') && b[i-1]|0x20 == 'e' && i+1 < len(b) && isDigit(b[i+1])
		if !isNameByte(b[i]) && b[i] != '.' && !exponentSign {
			return i
		}
	}
	return len(b)
}

func isNameByte(c byte) bool {
	return isLetter(c) || isDigit(c) || c == '_' || c == '$' || c >= utf8.RuneSelf
}

func span(b []byte, match func(byte) bool) int {
	for i, c := range b {
		if !match(c) {
			return i
		}
	}
	return len(b)
}

// verbs maps the first words of the statements of both dialects to themselves.
var verbs = func() map[string]string {
	m := make(map[string]string)
	for verb := range strings.FieldsSeq(`ABORT ALTER ANALYZE BEGIN CALL CHANGE CHECK CHECKPOINT CHECKSUM CLOSE CLUSTER
		COMMENT COMMIT COPY CREATE DEALLOCATE DECLARE DELETE DESC DESCRIBE DISCARD DO DROP END EXECUTE EXPLAIN FETCH FLUSH
		GRANT HANDLER IMPORT INSERT INSTALL KILL LISTEN LOAD LOCK MERGE MOVE NOTIFY OPTIMIZE PREPARE PURGE REASSIGN REFRESH
		REINDEX RELEASE RENAME REPAIR REPLACE RESET REVOKE ROLLBACK SAVEPOINT SELECT SET SHOW START STOP TABLE TRUNCATE
		UNLISTEN UNLOCK UPDATE USE VACUUM VALUES WITH XA`) {
		m[verb] = verb
	}
	return m
}()

func findVerb(word []byte) string {
	var upper [16]byte
	n := copy(upper[:], word)
	for i := range n {
		upper[i] &^= 0x20
	}
	return verbs[string(upper[:n])]
}

func isDigit(c byte) bool  { return '0' <= c && c <= '9' }
func isLetter(c byte) bool { return 'a' <= c|0x20 && c|0x20 <= 'z' }
