package inspector

import (
	"bytes"
	"cmp"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"mime"
	"mime/multipart"
	"net/http"
	"net/url"
	"os"
	"regexp"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/client/capture"
	"trivet/internal/errs"
	"trivet/internal/format"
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
}

// A harHalf is a request or a response.
type harHalf struct {
	Method, URL, HTTPVersion string
	Status                   int
	Headers, Cookies         capture.Fields
	Trailers                 capture.Fields `json:"_trailers"`
	BodySize                 int64
	PostData, Content        harContent
}

type harContent struct {
	MimeType, Text, Encoding string
	RequestEncoding          string `json:"_encoding"`
	Size                     int64
	Params                   []struct{ Name, Value, FileName string }
}

var (
	// assetPattern matches the resource types and media types of static files.
	assetPattern = regexp.MustCompile(`^(script|stylesheet|image|font|media|manifest|video|audio)\b|^\w+/(x-)?(css|javascript|font|wasm)`)
	// urlPattern separates the host and the target, which url.Parse would reject or escape differently.
	urlPattern = regexp.MustCompile(`^(?i:https?)://(?:[^/?#]*@)?([^/?#]*)/?([^#]*)`)
)

func readHAR(path string) ([]harEntry, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	const limit = 2 * maxHAR // browsers include every image
	data, err := io.ReadAll(io.LimitReader(f, limit+1))
	if err != nil {
		return nil, err
	}
	if len(data) > limit {
		return nil, fmt.Errorf("it exceeds %d MiB", limit>>20)
	}
	return parseHAR(data)
}

func parseHAR(data []byte) ([]harEntry, error) {
	var file struct{ Log struct{ Entries []harEntry } }
	err := json.Unmarshal(bytes.TrimPrefix(data, []byte("\ufeff")), &file)
	// A newer version explains a member of another type.
	for _, entry := range file.Log.Entries {
		if entry.Source != nil && entry.Source.Version > harSourceVersion {
			return nil, format.Check("it", entry.Source.Version, harSourceVersion)
		}
	}
	if syntax, ok := errors.AsType[*json.SyntaxError](err); ok {
		return nil, fmt.Errorf("it is not a valid HAR file: line %d: %w", 1+bytes.Count(data[:syntax.Offset], []byte("\n")), err)
	}
	if mismatch, ok := errors.AsType[*json.UnmarshalTypeError](err); ok {
		place := cmp.Or(mismatch.Field, "place of an object")
		return nil, fmt.Errorf("it is not a valid HAR file: unexpected %s in %s", mismatch.Value, place)
	}
	if err != nil {
		return nil, err
	}
	if file.Log.Entries == nil {
		return nil, errors.New("it is not a HAR file: log.entries is missing")
	}
	return file.Log.Entries, nil
}

func (c harContent) decode() ([]byte, error) {
	if cmp.Or(c.Encoding, c.RequestEncoding) == "base64" {
		return base64.StdEncoding.DecodeString(c.Text)
	}
	return []byte(c.Text), nil
}

// toExchange returns the entry as it was recorded, or an error if it is damaged.
func (h harEntry) toExchange() (*capture.Exchange, error) {
	in, out := h.Request, h.Response
	if in.Method == "" || !strings.Contains(in.URL, ":") {
		return nil, errors.New("it lacks a method or an absolute URL")
	}
	if h.Source != nil && (h.Source.Port < 0 || h.Source.Port > 0xffff) {
		return nil, errors.New("its port is invalid")
	}
	body, err := in.PostData.decode()
	if err != nil {
		return nil, fmt.Errorf("a body is damaged: %w", err)
	}
	content, err := out.Content.decode()
	if err != nil {
		return nil, fmt.Errorf("a body is damaged: %w", err)
	}
	e := &capture.Exchange{
		Proto: "HTTP/1.1", Method: in.Method, Target: in.URL, Status: max(out.Status, 0), Done: true,
		Request: capture.Message{Header: in.Headers, Trailer: in.Trailers, Body: body, Complete: true},
		// HAR has the bodies without their codings.
		Response: capture.Message{
			Header:   out.Headers.Without("content-encoding", "transfer-encoding"),
			Trailer:  out.Trailers,
			Body:     content,
			Complete: out.Status > 0,
		},
	}
	e.Start, _ = time.Parse(time.RFC3339, h.StartedDateTime) // it is only displayed
	e.Total = time.Duration(h.Time * float64(time.Millisecond))
	return e, nil
}

// toRequest prepares e, the result of toExchange, for a replay. name labels it. A request that cannot
// be sent can still be shown, and has the reason in Err.
func (h harEntry) toRequest(name string, e *capture.Exchange) *Request {
	r := &Request{replay: replayRequest{ID: name, Exchange: e}}
	var host string
	if parts := urlPattern.FindStringSubmatch(h.Request.URL); parts != nil {
		host = parts[1]
		e.Target = "/" + parts[2]
	} else {
		r.Err = notReplayablef("the URL is not for HTTP")
	}
	if e.Request.Header.Get("host") == "" {
		e.Request.Header = append(capture.Fields{{Name: "Host", Value: host}}, e.Request.Header.Without("host")...)
	}
	if h.Source != nil {
		r.Err = cmp.Or(r.Err, h.adaptOwn(e))
	} else {
		r.Host = host
		r.Asset = h.isAsset()
		r.Err = cmp.Or(r.Err, h.adaptForeign(e))
	}
	e.Request.Size = int64(len(e.Request.Body))
	e.Response.Size = int64(len(e.Response.Body))
	r.Detail = describe(name, e, h.Source != nil) // our own entries are masked already
	if h.lacksResponseBody(len(e.Response.Body)) {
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
func (h harEntry) isAsset() bool {
	if h.ResourceType == "xhr" || h.ResourceType == "fetch" {
		return false // a call of an API, whatever it returns
	}
	return assetPattern.MatchString(h.ResourceType) || assetPattern.MatchString(h.Response.Content.MimeType)
}

// adaptOwn completes a request that trivet wrote. An error says why it cannot be sent.
func (h harEntry) adaptOwn(e *capture.Exchange) error {
	e.Namespace, e.Workload, e.Port = h.Source.Namespace, h.Source.Workload, h.Source.Port
	if slices.Contains([]string{capture.HTTP2, "HTTP/1.0"}, h.Request.HTTPVersion) {
		e.Proto = h.Request.HTTPVersion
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

// adaptForeign turns a browser's request into one for a local server, which has neither TLS nor
// the browser's cache. An error says why it cannot be sent.
func (h harEntry) adaptForeign(e *capture.Exchange) error {
	header := e.Request.Header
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
		header = header.Without("if-none-match", "if-modified-since")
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
