package capture

import (
	"bytes"
	"strings"
	"testing"

	carrierv1 "trivet/proto/trivet/carrier/v1"
)

func describeParts(parts ...string) (*carrierv1.Caught, *strings.Reader) {
	h := &carrierv1.Caught{Ending: carrierv1.Caught_ENDING_DROPPED, RequestComplete: true, Total: 7}
	for _, p := range parts {
		h.Parts = append(h.Parts, &carrierv1.CaughtPart{Size: int64(len(p)), Kept: int64(len(p))})
	}
	return h, strings.NewReader(strings.Join(parts, ""))
}

func TestCaughtSurvivesEncoding(t *testing.T) {
	t.Parallel()
	h, data := describeParts("PUT /a HTTP/1.1\nHost: b\r\n", "body", "Sum: 1\n", "HTTP/1.1 200 OK\n", "", "")
	h.Parts[4].Size = 99
	c, err := ReadCaught(h, data)
	if err != nil {
		t.Fatal(err)
	}
	s := new(Store)
	e, err := Decode(bytes.NewReader(s.Encode(s.Add(Origin{Pod: "web-1"}, c))), true)
	if err != nil {
		t.Fatal(err)
	}
	if r := e.Request; e.Target != "/a" || r.Header.Get("host") != "b" || string(r.Body) != "body" || r.Trailer.Get("sum") != "1" || !r.Complete {
		t.Errorf("request = %+v", e)
	}
	if e.Pod != "web-1" || e.Status != 200 || e.Ending != Dropped || !e.Done || e.Total != 7 || e.Response.Complete || e.Response.Size != 99 {
		t.Errorf("response = %+v", e)
	}
}

func TestReadCaughtRejectsFalseSizes(t *testing.T) {
	t.Parallel()
	for name, edit := range map[string]func(*carrierv1.Caught){
		"missing part":      func(h *carrierv1.Caught) { h.Parts = h.Parts[1:] },
		"negative":          func(h *carrierv1.Caught) { h.Parts[4].Kept = -1 },
		"huge":              func(h *carrierv1.Caught) { h.Parts[4].Size, h.Parts[4].Kept = 1<<40, 1<<40 },
		"gap in request":    func(h *carrierv1.Caught) { h.Parts[1].Size++ },
		"stream ends early": func(h *carrierv1.Caught) { h.Parts[5].Size, h.Parts[5].Kept = 1, 1 },
	} {
		h, data := describeParts("GET / HTTP/1.1\n", "body", "", "", "", "")
		edit(h)
		if _, err := ReadCaught(h, data); err == nil {
			t.Errorf("%s: ReadCaught succeeded", name)
		}
	}
}
