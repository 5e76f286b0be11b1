package inspector

import (
	"cmp"
	"encoding/base64"
	"encoding/json"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"trivet/client/capture"
	"trivet/internal/http/http1"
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
)

type secret struct {
	value string
	bare  bool
}

// A masker replaces the credentials of one exchange with numbered placeholders. The
// numbers depend only on the text. The zero value is ready.
type masker struct {
	reveal   bool           // turns masking off
	replaced bool           // set once a credential has been masked
	numbers  map[secret]int // from 1
	echoes   []string       // the spellings of the first credentials that have at least minEcho bytes
	// known has the credentials that are masked wherever they recur. A short one must be the whole value of a field.
	known map[string]bool
	// shared, if not nil, receives the spellings of all credentials that have at least minEcho bytes.
	shared secretSet
}

// shortToken matches a credential below minEcho that is still unlikely to equal a header's value by chance.
var shortToken = regexp.MustCompile(`^(?:[[:alpha:]]+\d|\d+[[:alpha:]])[[:alnum:]]{2,}$`)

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

var percentEscape = regexp.MustCompile(`%..`)

// listSpellings returns the forms of a credential that are long enough to search for.
func listSpellings(value string) []string {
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
	m.learnSpans(target, findInURL(target))
	for _, f := range slices.Concat(e.Request.Header, e.Request.Trailer, e.Response.Header, e.Response.Trailer) {
		m.learnSpans(f.Value, findInField(f))
		if encoded, ok := strings.CutPrefix(f.Value, "Basic "); ok {
			pair, _ := base64.StdEncoding.DecodeString(encoded)
			_, password, _ := strings.Cut(string(pair), ":")
			m.learn(password)
		}
	}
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
	return m.replaceEchoes(s, append([]string{placeholderPrefix}, m.echoes...), spans, with)
}

func (m *masker) replaceEchoes(s string, echoes []string, spans []span, with func(secret) string) string {
	for _, value := range echoes {
		for i := spanUntil(s, 0, value).end; i < len(s) && len(spans) < maxSpans; i = spanUntil(s, i+len(value), value).end {
			spans = append(spans, span{start: i, end: i + len(value)})
		}
	}
	slices.SortStableFunc(spans, func(a, b span) int { return cmp.Or(a.start-b.start, b.end-a.end) })
	var out strings.Builder
	done := 0
	for _, sp := range spans {
		if start := max(done, sp.start); start < sp.end {
			out.WriteString(s[done:start])
			out.WriteString(with(secret{s[start:sp.end], sp.bare}))
			done, m.replaced = sp.end, true
		}
	}
	return out.String() + s[done:]
}

func (m *masker) maskTarget(target string) string {
	return m.replace(target, findInURL(target), m.assignPlaceholder)
}

func (m *masker) maskFields(fields capture.Fields) capture.Fields {
	out := slices.Clone(fields)
	for i, f := range out {
		spans := findInField(f)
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
	// bodyMasked is set if body had a credential.
	bodyMasked bool
	// undecoded explains why body lacks some of the captured bytes.
	undecoded error
}

// A scannedMessage is a message whose body has been decoded and searched.
type scannedMessage struct {
	maskedMessage
	spans []span
}

// scan decodes msg, and learns the credentials in its body. allText says that any text in protobuf may be one.
func (m *masker) scan(msg *capture.Message, allText bool) scannedMessage {
	body, err := decodeMessage(msg)
	out := scannedMessage{maskedMessage: maskedMessage{header: msg.Header, trailer: msg.Trailer, body: string(body), undecoded: err}}
	text := out.body
	if err != nil || !msg.Complete || msg.Size > capture.MaxBody {
		text = trimPartialRune(text)
	}
	out.binary = !isText(text) || allText
	if !out.binary {
		out.body = text
	}
	if m.reveal {
		return out
	}
	out.spans = findCredentials(out.body, out.binary)
	if allText {
		out.spans = append(out.spans, findProtoTexts(msg.Header, body)...)
	}
	m.learnSpans(out.body, out.spans)
	return out
}

// toAsterisks masks a value in a binary format, which depends on lengths.
func toAsterisks(s secret) string { return strings.Repeat("*", len(s.value)) }

// scanExchange learns the credentials in all of e.
func (m *masker) scanExchange(e *capture.Exchange) (request, response scannedMessage) {
	m.learnHeads(e.Target, e)
	return m.scan(&e.Request, isProtoLogin(e)), m.scan(&e.Response, false)
}

func (m *masker) maskMessage(in scannedMessage) maskedMessage {
	out, with := in.maskedMessage, m.assignPlaceholder
	if in.binary {
		with = toAsterisks
	}
	out.header = m.maskFields(in.header)
	out.body = m.replace(in.body, in.spans, with)
	out.bodyMasked = out.body != in.body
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
	return prepareRequest(e, false, readRecurring(e, recurring)...)
}

// prepareRequest searches all of e before it masks any part, because a credential may recur before its name.
func prepareRequest(e *capture.Exchange, reveal bool, echoes ...string) *maskedRequest {
	r := &maskedRequest{masker: masker{reveal: reveal, echoes: echoes}}
	request, response := r.scanExchange(e)
	r.target = r.maskTarget(e.Target)
	r.maskedMessage = r.maskMessage(request)
	r.response = r.maskMessage(response)
	return r
}
