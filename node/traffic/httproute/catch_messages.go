package httproute

import (
	"cmp"
	"errors"
	"io"
	"maps"
	"net/http"
	"slices"
	"strconv"
	"strings"

	"trivet/internal/http/http1"
)

// An http1Recorder splits the bytes of one HTTP/1 message into the parts of recordings.
type http1Recorder struct {
	recordings
	scanner http1.Scanner
	// head is requestHead or responseHead.
	head int
	// stopped is set after the end of the message, or a fault in it.
	stopped bool
}

func (h *http1Recorder) push(p []byte) {
	for len(p) > 0 && !h.stopped {
		part := h.scanner.Part()
		token, rest := h.scanner.Scan(p)
		if part != http1.Framing {
			h.write(h.head+int(part-http1.Header), p[:len(p)-len(rest)])
		}
		p, h.stopped = rest, token == http1.End || token == http1.Invalid
		switch {
		case token == http1.Start:
			h.write(h.head, append(slices.Clip(h.scanner.Line), '\n'))
		case token == http1.Invalid:
			h.update((*recording).loseLocked)
		case token == http1.End && h.head == responseHead:
			// This precedes the write, after which the caller may reset the connection.
			h.endResponse(true)
		}
	}
}

func (h *http1Recorder) finish(err error) { h.finishRequest(err) }

// A responseTee records a response on its way to the caller.
type responseTee struct {
	http1Recorder
	caller io.Writer
}

// teeResponse returns the writer for the final response resp. If headSent is set, the writer
// gets only its body.
func (all recordings) teeResponse(caller io.Writer, resp *http1.Response, headSent bool) io.Writer {
	if len(all) == 0 {
		return caller
	}
	all.beginResponse(resp.Status)
	t := &responseTee{http1Recorder{recordings: all, scanner: http1.Scanner{Responses: true}, head: responseHead}, caller}
	if headSent {
		t.push(resp.Raw)
	}
	return t
}

func (t *responseTee) Write(p []byte) (int, error) {
	t.push(p)
	n, err := t.caller.Write(p)
	if err != nil {
		t.noteCallerLeft()
	}
	return n, err
}

// An http2Recorder records the body and the trailer of an HTTP/2 request.
type http2Recorder struct {
	recordings
	req *http.Request
}

// recordHTTP2Request records the head of r, and returns the destination for its body.
func (all recordings) recordHTTP2Request(r *http.Request) http2Recorder {
	all.writeFields(requestHead, "\n:method: "+r.Method+"\n:path: "+r.RequestURI+"\n:authority: "+r.Host+"\n", r.Header)
	return http2Recorder{all, r}
}

func (h http2Recorder) push(p []byte) { h.write(requestBody, p) }

func (h http2Recorder) finish(err error) {
	if err == nil {
		h.writeFields(requestTrailer, "", h.req.Trailer)
	}
	h.finishRequest(err)
}

// writeFields records the fields sorted by name, because package net/http forgets their order.
func (all recordings) writeFields(part int, prefix string, fields http.Header) {
	text := []byte(prefix)
	for _, name := range slices.Sorted(maps.Keys(fields)) {
		for _, value := range fields[name] {
			text = append(append(append(append(text, strings.ToLower(name)...), ": "...), value...), '\n')
		}
	}
	all.write(part, text)
}

// recordHTTP2Response records the head of resp, and makes its Body record the body and the trailers.
func (all recordings) recordHTTP2Response(resp *http.Response) {
	if len(all) > 0 {
		all.beginResponse(resp.StatusCode)
		all.writeFields(responseHead, "\n:status: "+strconv.Itoa(resp.StatusCode)+"\n", resp.Header)
		resp.Body = recordedBody{resp.Body, all, resp}
	}
}

type recordedBody struct {
	io.ReadCloser
	recordings recordings
	resp       *http.Response
}

func (b recordedBody) Read(p []byte) (int, error) {
	n, err := b.ReadCloser.Read(p)
	b.recordings.write(responseBody, p[:n])
	if errors.Is(err, io.EOF) {
		b.recordings.writeFields(responseTrailer, "", b.resp.Trailer)
		// A call that fails at once has its status in the head.
		status := cmp.Or(b.resp.Trailer.Get("Grpc-Status"), b.resp.Header.Get("Grpc-Status"))
		b.recordings.update(func(r *recording) { r.outcome.GRPCStatus = status })
		b.recordings.endResponse(true)
	}
	return n, err
}
