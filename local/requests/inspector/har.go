package inspector

import (
	"bytes"
	"cmp"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"time"
	"unicode/utf8"

	"golang.org/x/text/encoding/charmap"
	"google.golang.org/grpc/codes"

	"trivet/client/capture"
	"trivet/internal/build"
	"trivet/internal/errs"
	"trivet/internal/output/render"
)

// An object is a JSON object of the HAR 1.2 specification.
type object = map[string]any

// maxHAR is the size in bytes of an export, which decompression can make far larger than the capture.
const maxHAR = 2 * capture.MaxBytes

// harComment tells whoever opens a file what it holds.
const harComment = "This file has the data of real callers. Only the credentials that trivet recognized are masked."

// EncodeHAR builds a HAR 1.2 file of some requests. The file's comment counts those that
// were evicted meanwhile. It fails if that leaves none.
func (h *History) EncodeHAR(ids ...string) ([]byte, error) {
	var (
		builder harBuilder
		missing []error
	)
	for _, id := range ids {
		if err := builder.add(h.archive, id); errs.Code(err) == codes.NotFound {
			missing = append(missing, err)
		} else if err != nil {
			return nil, err
		}
	}
	entries, size, comment := []json.RawMessage{}, 0, harComment
	for _, item := range builder.items {
		entry, err := builder.encode(item)
		if err != nil {
			return nil, err
		}
		entries, size = append(entries, entry), size+len(entry)
		if size > maxHAR {
			return nil, errs.Errorf(codes.OutOfRange, "the export exceeds %d MiB", maxHAR>>20).
				WithHint("use the filter to select fewer requests")
		}
	}
	if len(missing) > 0 {
		if len(entries) == 0 {
			return nil, missing[0]
		}
		comment += fmt.Sprintf(" Requests evicted during the export: %d.", len(missing))
	}
	creator := object{"name": "trivet", "version": build.Version}
	log := object{"version": "1.2", "creator": creator, "pages": []object{}, "entries": entries, "comment": comment}
	return json.Marshal(object{"log": log})
}

const harTimeLayout = "2006-01-02T15:04:05.000Z07:00"

// harSourceVersion is the format version of a [harSource].
const harSourceVersion = 1

// A harSource is the member "_trivet" of an entry. It has what HAR cannot say.
type harSource struct {
	Version int `json:"version"`
	// ID names the capture, which has the masked values, on the machine that wrote the file.
	ID        string `json:"id"`
	Namespace string `json:"namespace"`
	Workload  string `json:"workload"`
	Port      int    `json:"port"`
	// Unreplayable says why the entry does not have the whole request.
	Unreplayable string `json:"unreplayable,omitempty"`
	// EncodedBody is the request's body with its compression, unless it has a credential.
	EncodedBody []byte `json:"encodedBody,omitempty"`
	// MaskedBinary is set if the request's body has asterisks in place of a credential.
	MaskedBinary bool `json:"maskedBinary,omitempty"`
	// PartialResponse is set if the entry lacks some of the response's body.
	PartialResponse bool `json:"partialResponse,omitempty"`
	// WholeTarget is set if the URL is the request's target itself, such as "*" or a URL for a proxy.
	WholeTarget bool `json:"wholeTarget,omitempty"`
	// Latin1 is set if each character of the URL, the headers and the trailers stands for one byte.
	Latin1 bool `json:"latin1,omitempty"`
	// Recurring has the offset and length, in the capture's texts, of each credential that only another entry
	// has revealed as one. With it, the capture alone gives the same placeholders again.
	Recurring harList[[2]int] `json:"recurring,omitempty"`
	// Masking lets a colleague's machine mask the responses of a replay as the entry is masked.
	Masking capture.Masking `json:"masking,omitzero"`
	// Repeats is as in [Request].
	Repeats harList[harRepeat] `json:"repeats,omitzero"`
}

func encodeHAREntry(id string, e *capture.Exchange, recurring [][2]int, repeats ...harRepeat) (json.RawMessage, error) {
	r, phases := maskRequest(e, recurring...), splitPhases(e.Timing)
	widened := widenHeads(r)
	masked := r.response
	response, content := harMessage(e, &e.Response, masked), harBody(masked, "encoding")
	content["size"] = len(masked.body)
	response["status"], response["statusText"] = e.Status, http.StatusText(e.Status)
	response["content"], response["redirectURL"] = content, masked.header.Get("location")
	ms := func(d time.Duration) float64 { return float64(d) / float64(time.Millisecond) }
	source := harSource{
		Version: harSourceVersion, ID: id, Namespace: e.Namespace, Workload: e.Workload, Port: e.Port, Repeats: repeats,
		MaskedBinary: r.binary && r.bodyMasked, PartialResponse: isPartial(&e.Response, masked),
		WholeTarget: !strings.HasPrefix(r.target, "/"), Latin1: widened, Recurring: recurring, Masking: e.Masking,
	}
	switch err := checkReplayable(e); {
	case err != nil:
		source.Unreplayable = errs.From(err).Message
	case r.undecoded != nil:
		source.Unreplayable = fmt.Sprintf("the file lacks the request body, whose credentials could not be masked (%v)", r.undecoded)
	case !r.bodyMasked && r.body != string(e.Request.Body):
		source.EncodedBody = e.Request.Body
	}
	// People read and edit these files.
	var out bytes.Buffer
	encoder := json.NewEncoder(&out)
	encoder.SetEscapeHTML(false)
	encoder.SetIndent("", " ")
	err := encoder.Encode(object{
		"startedDateTime": e.Start.Format(harTimeLayout), "time": ms(e.Total),
		"request": harRequest(e, r), "response": response, "cache": object{}, "_trivet": source,
		"timings": object{"send": ms(phases.Send), "wait": ms(phases.Wait), "receive": ms(phases.Receive)},
	})
	return out.Bytes(), err
}

// harRequest returns the member "request" of the entry for e, from which r was prepared.
func harRequest(e *capture.Exchange, r *maskedRequest) object {
	_, query, _ := strings.Cut(r.target, "?")
	request := harMessage(e, &e.Request, r.maskedMessage)
	request["method"], request["url"], request["queryString"] = e.Method, harURL(r), harPairs(parsePairs(query))
	if r.body != "" {
		request["postData"] = harBody(r.maskedMessage, "_encoding") // HAR defines none for requests
	}
	return request
}

// harURL returns the URL of a request. As in a browser's export, the target is not escaped again, so that
// a replay sends what the file shows.
func harURL(r *maskedRequest) string {
	if !strings.HasPrefix(r.target, "/") {
		return r.target
	}
	host := ""
	if u, err := url.Parse("http://" + r.header.Get("host")); err == nil {
		host = u.Host
	}
	return "http://" + cmp.Or(host, "localhost") + r.target
}

// convertHeads applies convert to each text of an exchange, apart from the bodies. It changes no slice in place.
func convertHeads(convert func(string) string, target *string, lists ...*capture.Fields) {
	*target = convert(*target)
	for _, fields := range lists {
		*fields = render.Map(*fields, func(f capture.Field) capture.Field { return capture.Field{Name: f.Name, Value: convert(f.Value)} })
	}
}

// widenHeads turns each byte of the heads into a character if any of them is not UTF-8, which JSON
// cannot hold. It reports whether it has.
func widenHeads(r *maskedRequest) bool {
	lists, valid := []*capture.Fields{&r.header, &r.trailer, &r.response.header, &r.response.trailer}, true
	convertHeads(func(s string) string { valid = valid && utf8.ValidString(s); return s }, &r.target, lists...)
	if !valid {
		convertHeads(func(s string) string { s, _ = charmap.ISO8859_1.NewDecoder().String(s); return s }, &r.target, lists...)
	}
	return !valid
}

func harMessage(e *capture.Exchange, raw *capture.Message, m maskedMessage) object {
	var cookies capture.Fields
	for _, f := range m.header {
		for i, pair := range strings.Split(f.Value, ";") {
			// In Set-Cookie, the pairs after the first are attributes.
			isCookie := f.Is("cookie") || (f.Is("set-cookie") && i == 0)
			if name, value, ok := strings.Cut(strings.TrimSpace(pair), "="); ok && isCookie {
				cookies = append(cookies, capture.Field{Name: name, Value: value})
			}
		}
	}
	return object{
		"httpVersion": e.Proto, "headers": harPairs(m.header), "cookies": harPairs(cookies), "_trailers": harPairs(m.trailer),
		"headersSize": -1, "bodySize": raw.Size, "comment": strings.Join(listOmissions(e, raw, m), " "),
	}
}

func harBody(m maskedMessage, encodingKey string) object {
	body := object{"mimeType": m.header.Get("content-type"), "text": m.body}
	if m.binary {
		body["text"], body[encodingKey] = base64.StdEncoding.EncodeToString([]byte(m.body)), "base64"
	}
	return body
}

type harPair struct {
	Name  string `json:"name"`
	Value string `json:"value"`
}

func harPairs(fields capture.Fields) []harPair {
	return render.Map(fields, func(f capture.Field) harPair { return harPair(f) })
}
