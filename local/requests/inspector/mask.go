package inspector

import (
	"cmp"
	"encoding/base64"
	"encoding/json"
	"maps"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"trivet/client/capture"
	"trivet/internal/http/http1"
	"trivet/internal/lazyregexp"
)

const (
	// placeholderPrefix needs no escaping in headers, cookies, URLs, JSON or XML.
	placeholderPrefix = "*masked-"
	// minEcho is the length in bytes from which a credential is also masked where it is
	// repeated without its name. Shorter values occur by chance.
	minEcho = 8
	// maxEchoes limits the number of such credentials, each of which costs a search per spelling.
	maxEchoes = 64
	// maxSpans ends that search in a text, where overlapping matches could fill the memory.
	maxSpans = maxDecoded / minEcho
	// minMemoBytes is the size of a body from which it pays to remember how it was masked.
	minMemoBytes = 4 << 10
)

type secret struct {
	value string
	bare  bool
}

// A masker replaces the credentials of one exchange with numbered placeholders. The
// numbers depend only on the text. The zero value is ready.
type masker struct {
	finder                  // that of the exchange
	reveal   bool           // turns masking off
	replaced bool           // set once a credential has been masked
	numbers  map[secret]int // from 1
	echoes   []string       // the spellings of the first credentials that have at least minEcho bytes
	// known has the credentials that are masked wherever they recur. A short one must be the whole value of a field.
	known map[string]bool
	// shared, if not nil, receives the spellings of all credentials that have at least minEcho bytes.
	shared secretSet
	// memo may be nil.
	memo *maskMemo
}

// A maskMemo holds the work for the previous exchange, whose parts often recur in the next. The zero value is ready.
type maskMemo struct {
	finder            finder        // which has done the work
	request, response scannedFields // the headers
	body              bodyMemo      // of the response
}

// A bodyMemo spares a masker its work on a body that is like the previous one, as when a request is repeated to confirm a difference.
type bodyMemo struct {
	// text is the decoded body, and spans has its credentials.
	text            string
	isWhole, binary bool
	spans           []span
	// masked is the result for a masker with these echoes and numbers. It is empty until that is known.
	masked  string
	echoes  []string
	numbers map[secret]int
}

// shortToken matches a credential below minEcho that is still unlikely to equal a header's value by chance.
var shortToken = lazyregexp.New(`^(?:[[:alpha:]]+\d|\d+[[:alpha:]])[[:alnum:]]{2,}$`)

// learn records a credential as it is, and as a URL or JSON encoder would repeat it.
func (m *masker) learn(value string) {
	isDistinct := len(value) >= minEcho || shortToken.MatchString(strings.Trim(value, `"`))
	hasRoom := len(m.known) < maxEchoes
	if !isDistinct || m.known[value] || (!hasRoom && m.shared == nil) {
		return
	}
	if m.known == nil {
		m.known = map[string]bool{}
	}
	if hasRoom {
		m.known[value] = true
	}
	for _, echo := range listSpellings(value) {
		if m.shared != nil {
			m.shared.add(strings.Clone(echo)) // which must not keep a whole body in memory
		}
		if hasRoom && !slices.Contains(m.echoes, echo) {
			m.echoes = append(m.echoes, echo)
		}
	}
	if unquoted := strings.Trim(value, `"`); unquoted != value { // as of a cookie
		m.learn(unquoted)
	}
}

var percentEscape = lazyregexp.New(`%..`)

// listSpellings returns the forms of a credential that are long enough to search for.
func listSpellings(value string) []string {
	if tokenBytes.hasAll(value) && len(value) >= minEcho { // no encoder changes it
		return []string{value}
	}
	quoted, _ := json.Marshal(value)
	inJSON := string(quoted[1 : len(quoted)-1])
	unescaped := string(http1.AppendUnescaped(nil, []byte(value)))
	inQuery := url.QueryEscape(value)
	all := []string{
		value, unescaped, inQuery, percentEscape.ReplaceAllStringFunc(inQuery, strings.ToLower), strings.ReplaceAll(inQuery, "+", "%20"),
		inJSON, strings.ReplaceAll(inJSON, "/", `\/`),
	}
	return slices.DeleteFunc(all, func(s string) bool { return len(s) < minEcho || s == placeholderPrefix })
}

func (m *masker) learnSpans(s string, spans []span) {
	for _, sp := range spans {
		m.learn(s[sp.start:sp.end])
	}
}

// learnHeads records the credentials of e that are outside its bodies.
func (m *masker) learnHeads(target string, e *capture.Exchange) {
	m.finder = finder(e.Masking)
	m.learnSpans(target, m.findInURL(target))
	for _, fields := range []capture.Fields{e.Request.Header, e.Request.Trailer, e.Response.Header, e.Response.Trailer} {
		m.scanFields(fields, scannedFields{})
	}
}

// scanFields learns the credentials in fields, and returns those of each. It takes from previous what that has in the same place.
func (m *masker) scanFields(fields capture.Fields, previous scannedFields) scannedFields {
	out := scannedFields{fields, make([][]span, len(fields))}
	for i, f := range fields {
		if i < len(previous.fields) && previous.fields[i] == f {
			out.spans[i] = previous.spans[i]
		} else {
			out.spans[i] = slices.Clip(m.findInField(f)) // so that an append leaves it alone
		}
		m.learnSpans(f.Value, out.spans[i])
		if encoded, ok := strings.CutPrefix(f.Value, "Basic "); ok {
			pair, _ := base64.StdEncoding.DecodeString(encoded)
			_, password, _ := strings.Cut(string(pair), ":")
			m.learn(password)
		}
	}
	return out
}

func (m *masker) assignPlaceholder(s secret) string {
	if m.numbers == nil {
		m.numbers = map[secret]int{}
	}
	if m.numbers[s] == 0 {
		m.numbers[s] = len(m.numbers) + 1
	}
	text := placeholderPrefix + strconv.Itoa(m.numbers[s]) + "*"
	if s.bare {
		return `"` + text + `"`
	}
	return text
}

// replace replaces the spans of s, and the known credentials between them.
func (m *masker) replace(s string, spans []span, with func(secret) string) string {
	if m.reveal {
		return s
	}
	// Text that would be mistaken for a placeholder is masked too.
	return m.replaceSpans(s, appendEchoes(appendEchoes(spans, s, placeholderPrefix), s, m.echoes...), with)
}

// appendEchoes appends the places in s that have one of echoes.
func appendEchoes(spans []span, s string, echoes ...string) []span {
	for _, value := range echoes {
		for i := spanUntil(s, 0, value).end; i < len(s) && len(spans) < maxSpans; i = spanUntil(s, i+len(value), value).end {
			spans = append(spans, span{start: i, end: i + len(value)})
		}
	}
	return spans
}

// replaceSpans replaces spans, which may overlap. It sorts them.
func (m *masker) replaceSpans(s string, spans []span, with func(secret) string) string {
	if len(spans) == 0 {
		return s
	}
	slices.SortStableFunc(spans, func(a, b span) int { return cmp.Or(a.start-b.start, b.end-a.end) })
	var out strings.Builder
	out.Grow(len(s) + len(placeholderPrefix))
	done := 0
	for _, sp := range spans {
		if start := max(done, sp.start); start < sp.end {
			out.WriteString(s[done:start])
			out.WriteString(with(secret{s[start:sp.end], sp.bare}))
			done, m.replaced = sp.end, true
		}
	}
	out.WriteString(s[done:])
	return out.String()
}

func (m *masker) maskTarget(target string) string {
	return m.replace(target, m.findInURL(target), m.assignPlaceholder)
}

// scannedFields has the credentials in each of some fields.
type scannedFields struct {
	fields capture.Fields
	spans  [][]span
}

func (m *masker) maskFields(in scannedFields) capture.Fields {
	out := slices.Clone(in.fields)
	for i, f := range out {
		spans := in.spans[i]
		if m.known[f.Value] {
			spans = append(spans, span{end: len(f.Value)})
		}
		out[i].Value = m.replace(f.Value, spans, m.assignPlaceholder)
	}
	return out
}

// A maskedMessage is a message that may be shown.
type maskedMessage struct {
	header, trailer capture.Fields
	// body has no content coding.
	body   string
	binary bool
	// plain is body without masking.
	plain string
	// bodyMasked is set if body had a credential.
	bodyMasked bool
	// undecoded explains why body lacks some of the captured bytes.
	undecoded error
}

// A scannedMessage is a message whose body has been decoded and searched.
type scannedMessage struct {
	header, trailer scannedFields
	body            *bodyMemo
	undecoded       error
}

// scanBody decodes the body of msg into out, and learns its credentials. allText says that any text in protobuf may be one.
func (m *masker) scanBody(out *scannedMessage, msg *capture.Message, allText bool) {
	var body []byte
	body, out.undecoded = decodeMessage(msg)
	isWhole := out.undecoded == nil && msg.Complete && msg.Size <= capture.MaxBody
	b := out.body
	if !isWhole || !b.isWhole || b.text != string(body) {
		*b = bodyMemo{text: string(body), isWhole: isWhole}
		text := b.text
		if !isWhole {
			text = trimPartialRune(text)
		}
		b.binary = !isText(text) || allText
		if !b.binary {
			b.text = text
		}
		if m.reveal {
			return
		}
		b.spans = m.findCredentials(b.text, b.binary)
		if allText {
			b.spans = append(b.spans, findProtoTexts(msg.Header, body)...)
		}
	}
	m.learnSpans(b.text, b.spans)
}

// toAsterisks masks a value in a binary format, which depends on lengths.
func toAsterisks(s secret) string { return strings.Repeat("*", len(s.value)) }

// scanExchange learns the credentials in all of e, and returns those of its target and its messages.
func (m *masker) scanExchange(e *capture.Exchange) (target []span, request, response scannedMessage) {
	m.finder = finder(e.Masking)
	target = m.findInURL(e.Target)
	m.learnSpans(e.Target, target)
	var none scannedFields
	memo := cmp.Or(m.memo, new(maskMemo))
	if !slices.Equal(memo.finder.Fields, m.Fields) || !slices.Equal(memo.finder.Routes, m.Routes) {
		*memo = maskMemo{finder: m.finder}
	}
	request = scannedMessage{header: m.scanFields(e.Request.Header, memo.request), trailer: m.scanFields(e.Request.Trailer, none)}
	response = scannedMessage{header: m.scanFields(e.Response.Header, memo.response), trailer: m.scanFields(e.Response.Trailer, none)}
	memo.request, memo.response = request.header, response.header
	request.body, response.body = new(bodyMemo), &memo.body
	m.scanBody(&request, &e.Request, isProtoLogin(e))
	m.scanBody(&response, &e.Response, false)
	return target, request, response
}

func (m *masker) maskMessage(in scannedMessage) maskedMessage {
	out := maskedMessage{plain: in.body.text, binary: in.body.binary, undecoded: in.undecoded}
	out.header = m.maskFields(in.header)
	b, with := in.body, m.assignPlaceholder
	if b.binary {
		with = toAsterisks
	}
	switch {
	case m.memo == nil || len(b.text) < minMemoBytes || len(in.trailer.fields) > 0: // the numbers in a trailer follow those in the body
		out.body = m.replace(b.text, slices.Clone(b.spans), with)
	case b.masked != "" && slices.Equal(b.echoes, m.echoes) && maps.Equal(b.numbers, m.numbers):
		out.body = b.masked
	default:
		b.echoes, b.numbers = m.echoes, maps.Clone(m.numbers)
		b.masked = m.replace(b.text, slices.Clone(b.spans), with)
		out.body = b.masked
	}
	out.bodyMasked = out.body != b.text
	m.replaced = m.replaced || out.bodyMasked
	out.trailer = m.maskFields(in.trailer)
	return out
}

// A maskedRequest is the request of an exchange, with its response.
type maskedRequest struct {
	masker
	maskedMessage
	target   string
	response maskedMessage
}

// maskRequest masks the credentials of e, and those that recur in it as in [harSource.Recurring].
func maskRequest(e *capture.Exchange, recurring ...[2]int) *maskedRequest {
	return prepareRequest(e, masker{echoes: readRecurring(e, recurring)})
}

// prepareRequest searches all of e before it masks any part, because a credential may recur before its name.
func prepareRequest(e *capture.Exchange, m masker) *maskedRequest {
	r := &maskedRequest{masker: m}
	target, request, response := r.scanExchange(e)
	r.target = r.replace(e.Target, target, r.assignPlaceholder)
	r.maskedMessage = r.maskMessage(request)
	r.response = r.maskMessage(response)
	return r
}
