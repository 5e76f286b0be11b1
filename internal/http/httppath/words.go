package httppath

import (
	"bytes"
	"strings"
	"unicode"
	"unicode/utf8"

	"trivet/internal/http/httppath/lexicon"
)

// Evidence is in bits, as in [lexicon.Evidence]. These values were chosen so that about one token in 10,000 is shown.
const (
	// sure is the evidence from which a word is taken for language, and certain that from which no token contains it by chance.
	sure, certain = lexicon.Sure, 12.0
	// doubtful is the evidence below which a text is taken for random, and hopeless that below which its rest is not read.
	doubtful, hopeless = -4.0, -20.0
	// A token with capitals and small letters has twice the choice for each letter, but falls into many short words.
	mixedCaseEvidence, caseChangeEvidence = 0.7, -2.5
	// Tokens have few separators. Those, and their digits, are anywhere.
	separatorEvidence, strayEvidence, innerDigitsEvidence = 0.5, -2.0, -4.0

	// maxAbbreviation is the number of letters and digits that needs no evidence.
	maxAbbreviation = 4
	// minSecret is the length of the shortest tokens that are kept out reliably.
	minSecret = 8
)

// These tables have the evidence that a text needs, by its number of letters. A short word cannot have much, and a long
// token hardly ever has any. Short codes are seldom made of small letters alone, so a plain word needs less.
var (
	enough      = []float64{sure, sure, sure, 2, 4, 5, 7, 8, 8, 7, 6, 5, 4, 3, 2, 1, 0}
	enoughPlain = []float64{0, 0, 0, 0, 0, 0, 1, 4, 7.75, 7, 6, 5, 4, 3, 2, 1, 0}
)

// separators are the characters between words. Persian needs the zero-width non-joiner.
const separators = "-_.:$~'’·・\u200c"

// A stretch is some words and numbers.
type stretch struct {
	letters, digits int
	evidence        float64
	// hasCapitals ignores a capital that begins a lone word.
	hasCapitals bool
}

func (s *stretch) length() int { return s.letters + s.digits }

func (s *stretch) extend(other stretch) {
	s.hasCapitals = s.hasCapitals || other.hasCapitals
	s.letters += other.letters
	s.digits += other.digits
	s.evidence += other.evidence
}

func (s *stretch) isLanguage() bool {
	table := enoughPlain
	if s.hasCapitals || s.digits > 0 {
		table = enough
	}
	return s.evidence >= table[min(s.letters, len(table)-1)]
}

// A tally adds up the evidence that a segment consists of words.
type tally struct {
	// A token can stand beside a word, as in invite-xkqzvbnm. So the remainder, which is all but the sure words, is
	// judged by itself, and so is each run between separators and certain words.
	all, remainder, run     stretch
	hasSecret, hasSeparator bool
	// isForeign is set if there are letters outside ASCII, which tokens lack.
	isForeign bool
}

// weighWords returns whether text is a name, a token or unsure.
func weighWords(text []byte) kind {
	var t tally
	if !t.addAll(text) {
		return token
	}
	t.endRun()
	switch {
	case t.all.length() <= maxAbbreviation, !t.mayHideToken() && (t.isForeign || t.all.isLanguage()):
		return name
	case t.remainder.evidence >= doubtful, t.all.digits == 0 && t.all.length() < minSecret:
		return unsure
	}
	return token
}

// mayHideToken reports whether a part of the segment may be a token, which can have a separator or two of its own.
func (t *tally) mayHideToken() bool {
	switch r := &t.remainder; {
	case t.hasSecret:
		return true
	case t.hasSeparator && r.hasCapitals && r.length() >= minSecret-2:
		return !r.isLanguage() // names seldom have both capitals and separators
	default:
		return r.length() >= minSecret-1 && r.evidence < doubtful
	}
}

func (t *tally) add(s stretch) {
	t.all.extend(s)
	if s.evidence < sure {
		t.remainder.extend(s)
	}
	if s.evidence < certain {
		t.run.extend(s)
	} else {
		t.endRun()
	}
}

func (t *tally) endRun() {
	t.hasSecret = t.hasSecret || (t.run.length() >= minSecret && !t.run.isLanguage())
	t.run = stretch{}
}

// addAll returns false as soon as text is sure to be no name.
func (t *tally) addAll(text []byte) bool {
	for isStart, isMixed := true, false; len(text) > 0; {
		if isStart {
			isMixed = hasBothCases(text)
		}
		r, size := utf8.DecodeRune(text)
		isSeparator := false
		switch version := measureVersion(text); {
		case isStart && version > 0:
			size = version
		case isDigit(text[0]):
			size = t.addNumber(text)
		case isLatin(r):
			size = t.addLetters(text, isMixed)
		case unicode.IsLetter(r), unicode.IsMark(r):
			t.isForeign = true
		case strings.ContainsRune(separators, r):
			t.addSeparator(isStart || size == len(text))
			isSeparator = true
		default:
			return false
		}
		if t.remainder.evidence < hopeless && t.remainder.length() >= minSecret {
			return false
		}
		text, isStart = text[size:], isSeparator
	}
	return true
}

// addSeparator adds a separator, which is stray unless it stands between two words.
func (t *tally) addSeparator(isStray bool) {
	t.endRun()
	t.hasSeparator = true
	if isStray {
		t.all.evidence += strayEvidence
	} else {
		t.all.evidence += separatorEvidence
	}
}

// addNumber adds the digits at the start of text, and returns their number.
func (t *tally) addNumber(text []byte) int {
	number := stretch{digits: measureDigits(text)}
	if number.digits < len(text) && isLetter(text[number.digits]) {
		number.evidence = innerDigitsEvidence
	}
	t.hasSecret = t.hasSecret || number.digits > maxNameDigits
	t.add(number)
	return number.digits
}

// addLetters adds the Latin letters at the start of text, and returns their length in bytes.
func (t *tally) addLetters(text []byte, isMixed bool) int {
	size := bytes.IndexFunc(text, func(r rune) bool { return !isLatin(r) })
	if size < 0 {
		size = len(text)
	}
	if utf8.RuneCount(text[:size]) < size {
		t.isForeign = true
		return size
	}
	for rest := text[:size]; len(rest) > 0; {
		n := measureWord(rest)
		word := stretch{letters: n, evidence: lexicon.Evidence(rest[:n]), hasCapitals: n < size || isCapital(rest[n-1])}
		if isMixed && word.hasCapitals {
			word.evidence += mixedCaseEvidence * float64(n)
		}
		if n < len(rest) {
			word.evidence += caseChangeEvidence
		}
		t.add(word)
		rest = rest[n:]
	}
	return size
}

// measureWord returns the length of "get" in getUser, "User" in UserID, and "HTTP" in HTTPServer.
func measureWord(letters []byte) int {
	for i := 1; i < len(letters); i++ {
		startsWord := !isCapital(letters[i-1]) || (i+1 < len(letters) && !isCapital(letters[i+1]))
		if isCapital(letters[i]) && startsWord {
			return i
		}
	}
	return len(letters)
}

// measureVersion returns the length of a version such as v2 or v1beta1 that lasts until a separator, or 0.
func measureVersion(text []byte) int {
	if toSmall(text[0]) != 'v' {
		return 0
	}
	digits := measureDigits(text[1:])
	rest := text[1+digits:]
	for _, stage := range [...]string{"alpha", "beta"} {
		if after, ok := bytes.CutPrefix(rest, []byte(stage)); ok {
			rest = after[min(measureDigits(after), 1):]
		}
	}
	hasEnded := len(rest) == 0 || isDash(rest[0])
	if digits == 0 || digits > 2 || !hasEnded {
		return 0
	}
	return len(text) - len(rest)
}

func measureDigits(text []byte) (n int) {
	for n < len(text) && isDigit(text[n]) {
		n++
	}
	return n
}

// hasBothCases examines text up to its first dash, underscore or dot.
func hasBothCases(text []byte) bool {
	var hasCapital, hasSmall bool
	for _, c := range text {
		if isDash(c) {
			break
		}
		hasCapital = hasCapital || isCapital(c)
		hasSmall = hasSmall || ('a' <= c && c <= 'z')
	}
	return hasCapital && hasSmall
}

func isDash(c byte) bool { return c == '-' || c == '_' || c == '.' }

// isLatin matches the letters of the Latin script, and the accents that follow them in decomposed text.
func isLatin(r rune) bool {
	if r < utf8.RuneSelf {
		return isLetter(byte(r))
	}
	const firstAccent, greek, latinAdditional = '\u0300', '\u0370', '\u1e00'
	if firstAccent <= r && r < latinAdditional {
		return r < greek
	}
	return unicode.Is(unicode.Latin, r)
}
