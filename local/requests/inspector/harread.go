package inspector

import (
	"bytes"
	"cmp"
	"encoding/base64"
	"errors"
	"fmt"
	"mime"
	"mime/multipart"
	"net/http"
	"net/url"
	"path"
	"slices"
	"strings"
	"time"

	"golang.org/x/text/encoding/charmap"
	"google.golang.org/grpc/codes"

	"trivet/client/capture"
	"trivet/internal/errs"
	"trivet/internal/lazyregexp"
)

// A harEntry has the members of an entry that a replay needs. Their names match without regard to case.
type harEntry struct {
	StartedDateTime   string
	Time              float64
	Request, Response harHalf
	// Source is nil unless trivet wrote the entry.
	Source *harSource `json:"_trivet"`
	// ResourceType is Chromium's name for the purpose of the request.
	ResourceType string `json:"_resourceType"`

	// garbled is set if decoding has replaced bytes that are not UTF-8.
	garbled bool
	// memo, if not nil, helps to mask the entry. skim leaves the body of the response out of the description.
	memo *maskMemo
	skim bool
}

// A harHalf is a request or a response.
type harHalf struct {
	Method, URL, HTTPVersion string
	Status                   int
	Headers, Cookies         harList[capture.Field]
	Trailers                 harList[capture.Field] `json:"_trailers"`
	BodySize                 float64
	PostData, Content        harContent
}

type harContent struct {
	MimeType, Text, Encoding string
	RequestEncoding          string `json:"_encoding"`
	Size                     float64
	Params                   harList[struct{ Name, Value, FileName string }]
}

var (
	// assetPattern matches the resource types and media types of static files.
	assetPattern = lazyregexp.New(
		`^(script|style(sheet)?|image|font|media|manifest|video|audio)\b|^\w+/(x-)?(css|javascript|font|wasm)`)
	// assetExtensions end their paths. The type of one that is missing is that of the error page.
	assetExtensions = strings.Fields(".avif .css .gif .ico .jpeg .jpg .js .map .mjs .png .svg .ttf .webmanifest .webp .woff .woff2")
)

var hostEnds = newByteSet("/?#")

// urlParts has a URL in parts, which url.Parse would reject or escape differently.
type urlParts struct{ host, target, fragment string }

// splitURL reports whether a URL is for HTTP, and returns its parts. The fragment includes its "#".
func splitURL(s string) (u urlParts, ok bool) {
	scheme, rest, found := strings.Cut(s, "://")
	end := hostEnds.index(rest)
	u.host, rest = rest[strings.LastIndexByte(rest[:end], '@')+1:end], strings.TrimPrefix(rest[end:], "/")
	target, _, _ := strings.Cut(rest, "#")
	u.target, u.fragment = "/"+target, rest[len(target):]
	return u, found && (strings.EqualFold(scheme, "http") || strings.EqualFold(scheme, "https"))
}

// decode returns the bytes of a body. A browser has turned text into UTF-8, which isTranscoded says.
func (c harContent) decode(isTranscoded bool, header harList[capture.Field]) ([]byte, error) {
	if cmp.Or(c.Encoding, c.RequestEncoding) == "base64" {
		return base64.StdEncoding.DecodeString(c.Text)
	}
	if charset := findCharset(c.Text, cmp.Or(capture.Fields(header).Get("content-type"), c.MimeType)); isTranscoded && charset != nil {
		return charset.NewEncoder().Bytes([]byte(c.Text))
	}
	return []byte(c.Text), nil
}

// check returns an error unless h is a request at all.
func (h harEntry) check() error {
	switch isWhole := h.Source != nil && h.Source.WholeTarget; {
	case h.Request.Method == "" || (!isWhole && !strings.Contains(h.Request.URL, ":")):
		return errors.New("it lacks a method or an absolute URL")
	case h.Source != nil && (h.Source.Port < 0 || h.Source.Port > 0xffff):
		return errors.New("its port is invalid")
	}
	return nil
}

// toExchange returns the entry as it was recorded. If that is damaged, it also returns an error.
func (h harEntry) toExchange() (*capture.Exchange, error) {
	in, out := h.Request, h.Response
	body, bodyErr := in.PostData.decode(h.Source == nil, in.Headers)
	content, contentErr := out.Content.decode(h.Source == nil, out.Headers)
	e := &capture.Exchange{
		Proto: "HTTP/1.1", Method: in.Method, Target: in.URL, Status: max(out.Status, 0), Done: true,
		Request: capture.Message{Header: capture.Fields(in.Headers), Trailer: capture.Fields(in.Trailers), Body: body, Complete: true},
		// HAR has the bodies without their codings.
		Response: capture.Message{
			Header:   capture.Fields(out.Headers).Without("content-encoding", "transfer-encoding"),
			Trailer:  capture.Fields(out.Trailers),
			Body:     content,
			Complete: out.Status > 0,
		},
	}
	e.Start, _ = time.Parse(time.RFC3339, h.StartedDateTime) // it is only displayed
	e.Total = time.Duration(h.Time * float64(time.Millisecond))
	switch err := cmp.Or(bodyErr, contentErr); {
	case err != nil:
		return e, fmt.Errorf("a body is damaged: %w", err)
	case h.garbled:
		return e, errs.Errorf(codes.DataLoss, "its text is not UTF-8").WithHint("save the file as UTF-8")
	}
	return e, nil
}

// toRequest prepares h for a replay. name labels it. A request that cannot be sent can still be shown,
// and has the reason in Err.
func (h harEntry) toRequest(name string) *Request {
	e, damage := h.toExchange()
	r := &Request{replay: replayRequest{ID: name, Exchange: e}, Damaged: damage != nil}
	switch u, isHTTP := splitURL(h.Request.URL); {
	case h.Source != nil && h.Source.WholeTarget:
		r.Err = h.adaptOwn(e)
	case !isHTTP:
		r.Asset = h.Source == nil // a browser gets it without a server, as for data: or an extension
		r.Err = notReplayablef("the URL is not for HTTP")
	case h.Source != nil:
		e.Target = u.target + u.fragment // a caller can send what a browser would take for a fragment
		r.Err = h.adaptOwn(e)
	default:
		e.Target, r.Host, r.Asset = u.target, u.host, h.isAsset(u.target)
		r.Err = h.adaptForeign(e, r.Host)
	}
	r.Err = cmp.Or(damage, r.Err)
	e.Request.Size = int64(len(e.Request.Body))
	e.Response.Size = int64(len(e.Response.Body))
	described := e
	if h.skim {
		described = new(*e)
		described.Response.Body, described.Response.Size = nil, 0
	}
	m := masker{memo: h.memo}
	if h.Source != nil { // our own entries are masked already
		m = masker{reveal: true}
	}
	r.Detail = describeWith(m, name, described)
	r.Response.Codings = strings.Join(listCodings(capture.Fields(h.Response.Headers)), ", ")
	r.isMaskedInFile = h.Source != nil
	if damage != nil || h.lacksResponseBody(len(e.Response.Body)) {
		r.Response.Partial = true
		r.Response.Notes = append(r.Response.Notes, "The file lacks some or all of the body.")
	}
	return r
}

// lacksResponseBody reports whether the body of the response, of which the file has size bytes, is
// incomplete. Browsers leave out the bodies of redirects, and those that they have discarded.
func (h harEntry) lacksResponseBody(size int) bool {
	if h.Source != nil {
		return h.Source.PartialResponse
	}
	out := h.Response
	mayHaveBody := h.Request.Method != http.MethodHead && out.Status != http.StatusNoContent
	isRedirect := out.Status/100 == 3
	return size == 0 && mayHaveBody && (out.Content.Size != 0 || isRedirect)
}

// isAsset reports whether a browser's request is for a static file.
func (h harEntry) isAsset(target string) bool {
	if h.ResourceType == "xhr" || h.ResourceType == "fetch" {
		return false // a call of an API, whatever it returns
	}
	purpose := cmp.Or(h.ResourceType, capture.Fields(h.Request.Headers).Get("sec-fetch-dest")) // Firefox has only the header
	extension := strings.ToLower(path.Ext(target[:pathEnds.index(target)]))
	hasAssetURL := h.Request.Method == http.MethodGet && purpose != "document" && slices.Contains(assetExtensions, extension)
	return hasAssetURL || isAssetType(purpose) || isAssetType(h.Response.Content.MimeType)
}

func isAssetType(kind string) bool {
	isUsual := kind == "" || strings.HasPrefix(kind, "application/json") // for which the pattern would be slow
	return !isUsual && assetPattern.MatchString(kind)
}

// adaptOwn completes a request that trivet wrote. An error says why it cannot be sent.
func (h harEntry) adaptOwn(e *capture.Exchange) error {
	e.Namespace, e.Workload, e.Port = h.Source.Namespace, h.Source.Workload, h.Source.Port
	e.Masking = h.Source.Masking
	if slices.Contains([]string{capture.HTTP2, "HTTP/1.0"}, h.Request.HTTPVersion) {
		e.Proto = h.Request.HTTPVersion
	}
	if h.Source.Latin1 {
		convertHeads(narrow, &e.Target, &e.Request.Header, &e.Request.Trailer, &e.Response.Header, &e.Response.Trailer)
	}
	// The compressed body is out of date if somebody has edited the text.
	encoded := capture.Message{Header: e.Request.Header, Body: h.Source.EncodedBody}
	if decoded, err := decodeMessage(&encoded); err == nil && bytes.Equal(decoded, e.Request.Body) {
		e.Request.Body = encoded.Body
	} else if len(listCodings(e.Request.Header)) > 0 {
		e.Request.Header = e.Request.Header.Without("content-encoding", "transfer-encoding")
	}
	if h.Source.Unreplayable != "" {
		return notReplayablef("%.200s", h.Source.Unreplayable)
	}
	return nil
}

// narrow undoes [widenHeads]. A text to which somebody has added other characters stays UTF-8.
func narrow(s string) string {
	if raw, err := charmap.ISO8859_1.NewEncoder().String(s); err == nil {
		return raw
	}
	return s
}

// adaptForeign turns a browser's request into one for a local server, which has neither TLS nor
// the browser's cache. An error says why it cannot be sent.
func (h harEntry) adaptForeign(e *capture.Exchange, host string) error {
	header := withHost(e.Request.Header, host)
	post := h.Request.PostData
	cookies := h.listCookies(header)
	isPseudo := func(f capture.Field) bool { return strings.HasPrefix(f.Name, ":") }
	header = slices.DeleteFunc(header.Without("cookie", "transfer-encoding"), isPseudo)
	if cookies != nil {
		header = append(header, capture.Field{Name: "Cookie", Value: strings.Join(cookies, "; ")})
	}
	if header.Get("content-type") == "" && post.MimeType != "" {
		header = append(header, capture.Field{Name: "Content-Type", Value: post.MimeType})
	}
	if e.Method == http.MethodGet || e.Method == http.MethodHead {
		header = slices.DeleteFunc(header, func(f capture.Field) bool { return f.Is("if-none-match", "if-modified-since") })
		if e.Status == http.StatusNotModified { // the entry has the cached response
			e.Status = http.StatusOK
		}
	}
	if isFramed(header) && header.Get("te") == "trailers" { // gRPC itself, and not gRPC-Web
		e.Proto = capture.HTTP2
	}
	e.Request.Header = header
	if post.Text == "" && len(post.Params) > 0 {
		return post.encodeParams(&e.Request)
	}
	// Browsers leave out uploaded files, and damage other binary data.
	declared := header.Get("content-length")
	size := len(e.Request.Body)
	if (declared != "" && declared != fmt.Sprint(size)) || (size == 0 && h.Request.BodySize > 0) {
		return errs.Errorf(codes.FailedPrecondition, "the file does not have the whole request body").
			WithHint("catch the request with 'trivet catch --save'; if you have edited the body, remove its Content-Length")
	}
	return nil
}

// withHost returns header with a Host field, which HTTP/2 and some exports lack.
func withHost(header capture.Fields, host string) capture.Fields {
	if header.Get("host") != "" {
		return header
	}
	return append(capture.Fields{{Name: "Host", Value: host}}, header.Without("host")...)
}

// listCookies returns the values of the Cookie fields in header, or else the cookies that the entry lists.
func (h harEntry) listCookies(header capture.Fields) (cookies []string) {
	for _, f := range header {
		if f.Is("cookie") { // HTTP/2 may have one field for each
			cookies = append(cookies, f.Value)
		}
	}
	if cookies == nil {
		for _, c := range h.Request.Cookies {
			cookies = append(cookies, c.Name+"="+c.Value)
		}
	}
	return cookies
}

// encodeParams sets the body of m to a form that the file has only as fields.
func (c harContent) encodeParams(m *capture.Message) error {
	kind, params, _ := mime.ParseMediaType(m.Header.Get("content-type"))
	var pairs []string
	var parts bytes.Buffer
	w := multipart.NewWriter(&parts)
	_ = w.SetBoundary(params["boundary"]) // or else it keeps its own
	for _, p := range c.Params {
		if p.FileName != "" || p.Value == "(binary)" { // Chromium's text for a file
			return notReplayablef("the file lacks an upload of the request")
		}
		pairs = append(pairs, url.QueryEscape(p.Name)+"="+url.QueryEscape(p.Value))
		_ = w.WriteField(p.Name, p.Value) // a Buffer does not fail
	}
	m.Body = []byte(strings.Join(pairs, "&"))
	if kind == "multipart/form-data" {
		_ = w.Close()
		m.Body = parts.Bytes()
		m.Header = append(m.Header.Without("content-type"), capture.Field{Name: "Content-Type", Value: w.FormDataContentType()})
	}
	return nil
}
