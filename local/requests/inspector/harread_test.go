package inspector

import (
	"bytes"
	"testing"
)

// FuzzHAR checks that no file crashes the reader, or yields a request with a placeholder or a forged line.
func FuzzHAR(f *testing.F) {
	for _, entry := range []string{
		`{"request":{"method":"GET","url":"https://a/b?c","headers":[{"name":":path","value":"/"},{"name":"cookie","value":"a=*masked-1*"}]},` +
			`"response":{"status":304}}`,
		`{"request":{"method":"POST","url":"http://a","postData":{"mimeType":"multipart/form-data; boundary=b","params":[{"name":"a","value":"b"}]}}}`,
		`{"request":{"method":"PUT","url":"http://a/","headers":[{"name":"content-type","value":"application/grpc"},{"name":"grpc-encoding","value":"gzip"}],
			"postData":{"text":"AQAAAAEA","_encoding":"base64"}},"response":{"status":200,"content":{"text":"{}"}},` +
			`"_trivet":{"id":"abcd-1","port":80,"encodedBody":"AA=="}}`,
	} {
		f.Add([]byte(`{"log":{"entries":[` + entry + `]}}`))
	}
	h := &History{archive: archive(f.TempDir())}
	f.Fuzz(func(t *testing.T, data []byte) {
		entries, _ := parseHAR(data)
		for _, entry := range entries {
			r, err := h.loadEntry(*entry, "a.har#1", nil, "")
			if err != nil || r.Err != nil {
				continue
			}
			e := must(r.replay.load(h.archive))
			sent := encodeHTTP1(e)
			head, _, _ := bytes.Cut(sent, []byte("\r\n\r\n"))
			// Only Content-Length is added.
			if Placeholder.Match(sent) || (e.Target[0] != '/' && entry.Source == nil) || bytes.Count(head, []byte("\n")) > len(e.Request.Header)+1 {
				t.Errorf("the request would be %q", sent)
			}
		}
	})
}
