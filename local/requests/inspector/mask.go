package inspector

import (
	"cmp"
	"encoding/json"
	"net/url"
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
	echoed   int            // the number of credentials in echoes
}

// addEchoes records a credential as it is, and as a URL or JSON encoder would repeat it.
func (m *masker) addEchoes(value string) {
	m.echoed++
	quoted, _ := json.Marshal(value)
	inJSON := string(quoted[1 : len(quoted)-1])
	unescaped := string(http1.AppendUnescaped(nil, []byte(value)))
	for _, echo := range []string{value, unescaped, url.QueryEscape(value), inJSON, strings.ReplaceAll(inJSON, "/", `\/`)} {
		if len(echo) >= minEcho && echo != placeholderPrefix && !slices.Contains(m.echoes, echo) {
			m.echoes = append(m.echoes, echo)
		}
	}
}

func (m *masker) assignPlaceholder(s secret) string {
	if m.numbers == nil {
		m.numbers = map[secret]int{}
	}
	if m.numbers[s] == 0 {
		m.numbers[s] = len(m.numbers) + 1
		if len(s.value) >= minEcho && m.echoed < maxEchoes {
			m.addEchoes(s.value)
		}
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
	for _, value := range append([]string{placeholderPrefix}, m.echoes...) {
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

func (m *masker) maskText(s string) string { return m.replace(s, findInText(s), m.assignPlaceholder) }

// maskTarget also masks the credentials of header where target repeats them.
func (m *masker) maskTarget(target string, header capture.Fields) string {
	m.maskText(target) // its credentials get the first numbers
	m.maskFields(header)
	return m.maskText(target)
}

// maskBinary keeps the length of s, on which binary formats depend.
func (m *masker) maskBinary(s string) string {
	return m.replace(s, findCredentials(s, true), func(s secret) string { return strings.Repeat("*", len(s.value)) })
}

func (m *masker) maskFields(fields capture.Fields) capture.Fields {
	out := slices.Clone(fields)
	for i, f := range out {
		out[i].Value = m.replace(f.Value, findInField(f), m.assignPlaceholder)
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

func (m *masker) maskMessage(msg *capture.Message) maskedMessage {
	out := maskedMessage{header: m.maskFields(msg.Header)}
	body, err := decodeMessage(msg)
	out.body, out.undecoded = string(body), err
	if err != nil || !msg.Complete || msg.Size > capture.MaxBody {
		out.body = trimPartialRune(out.body)
	}
	out.binary = !isText(out.body)
	if out.binary {
		out.body = m.maskBinary(string(body))
	} else {
		out.body = m.maskText(out.body)
	}
	out.bodyMasked = !strings.HasPrefix(string(body), out.body)
	out.trailer = m.maskFields(msg.Trailer)
	return out
}

// A maskedRequest is the request of an exchange, with the masker for its response.
type maskedRequest struct {
	masker
	maskedMessage
	target string
}

func maskRequest(e *capture.Exchange) *maskedRequest { return prepareRequest(e, false) }

func prepareRequest(e *capture.Exchange, reveal bool) *maskedRequest {
	r := &maskedRequest{masker: masker{reveal: reveal}}
	r.target = r.maskTarget(e.Target, e.Request.Header)
	r.maskedMessage = r.maskMessage(&e.Request)
	return r
}
