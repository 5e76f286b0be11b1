package requests

import (
	"bufio"
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"strings"
	"testing"

	"golang.org/x/text/encoding/charmap"
	"golang.org/x/text/encoding/unicode"

	"trivet/client/capture"
	"trivet/internal/output/render"
	"trivet/local/requests/inspector"
)

// startRawProgram returns the address of a server that reports the bytes of each request, however malformed.
func startRawProgram(t *testing.T) (address string, requests <-chan string) {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	t.Cleanup(func() { ln.Close() })
	received := make(chan string, 1000)
	go func() {
		for conn, err := ln.Accept(); err == nil; conn, err = ln.Accept() {
			var request bytes.Buffer
			r, size := bufio.NewReader(conn), int64(0)
			for line := ""; line != "\r\n" && err == nil; request.WriteString(line) {
				line, err = r.ReadString('\n')
				_, _ = fmt.Sscanf(line, "Content-Length: %d", &size)
			}
			_, _ = io.CopyN(&request, r, size)
			received <- request.String()
			fmt.Fprint(conn, "HTTP/1.1 204 No Content\r\n\r\n")
			conn.Close()
		}
	}()
	return ln.Addr().String(), received
}

func TestCaughtBytesReachColleague(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	generate := func(parts ...string) (text string) {
		parts = append(parts, strings.Split(`% %2 %25 %zz # ? & / // @ : | " \ < { ^ + . .. a é `+"\u2028 \ufffd \xff \xe9 \xc3", " ")...)
		for range 1 + random.IntN(6) {
			text += parts[random.IntN(len(parts))]
		}
		return text
	}
	targets := []string{"/search?q=100%", "*", "http://other.test/a%", "HTTP://other.test", "//other.test/", "/?", "/#"}
	for range 150 {
		targets = append(targets, "/"+generate())
	}
	var caught []exchange
	for _, target := range targets {
		e := exchange{line: "PUT " + target + " HTTP/1.1", body: generate("\r\n", "\n", "\x00", "\ufeff"), status: "HTTP/1.1 500 "}
		e.header = "x-ONE: a" + generate(" ", "\t") + "a\nX-Empty: \nx-one: 2\n" + fmt.Sprintln("Content-Length:", len(e.body))
		if random.IntN(4) > 0 {
			e.header = "Host: a" + generate() + "\n" + e.header
		}
		caught = append(caught, e)
	}
	address, received := startRawProgram(t)
	file := newMachine(t).save(caught...)
	newMachine(t).want(0, "replay --writes "+file+" --to "+address)
	for _, e := range caught {
		want := strings.ReplaceAll(e.line+"\n"+e.header+"\n", "\n", "\r\n") + e.body
		if got := <-received; got != want {
			t.Errorf("the program got\n%q, want\n%q", got, want)
		}
	}
	newMachine(t).want(0, "replay "+write(t, strings.Replace(read(t, file), "q=100%", "q=5%", 1))+"#1 --to "+address)
	if got := <-received; !strings.HasPrefix(got, "PUT /search?q=5% ") {
		t.Errorf("after an edit, the program got %q", got)
	}
}

func TestCaughtPathsOfHTTP2ReachColleague(t *testing.T) {
	p := startProgram(t, respond(""))
	for _, path := range []string{"/a?q=100%", "//a/b|c", "/a|b{c}"} {
		file := newMachine(t).save(exchange{header: ":method: GET\n:path: " + path + "\n:authority: a\n", responseHeader: ":status: 200\n"})
		newMachine(t).want(0, p.replay(file))
		p.wantSeen(t, "GET "+path+"|")
	}
}

func exportOf(entries ...string) string {
	return `{"log":{"entries":[` + strings.Join(entries, ",") + "]}}"
}

// entryFor returns an entry of a browser's export. more is empty, or has further members.
func entryFor(url string, status int, mimeType, text, more string) string {
	quoted, _ := json.Marshal(text)
	return fmt.Sprintf(`{"request":{"method":"GET","url":%q},"response":{"status":%d,"headers":[{"name":"Content-Type","value":%[3]q}],`+
		`"content":{"mimeType":%[3]q,"text":%s}}%s}`, url, status, mimeType, quoted, more)
}

func TestSkippedHostsAndStaticFilesAreNoGap(t *testing.T) {
	m, p := newMachine(t), startProgram(t, respond("ok"))
	blocked := entryFor("https://ads.test/hit", 0, "x-unknown", "", `,"_resourceType":"script"`)
	file := write(t, exportOf(
		blocked, blocked, entryFor("https://a.test/", 200, "text/plain", "ok", ""),
		entryFor("https://a.test/favicon.ico", 404, "text/html", "not found", `,"_resourceType":"other"`),
		entryFor("https://a.test/app.js.map?v=1", 404, "text/html", "not found", ""),
		entryFor("https://a.test/logo", 404, "text/html", "not found", `,"_resourceType":"image"`),
		entryFor("chrome-extension://abc/a", 0, "", "", ""),
	))
	m.want(0, p.replay(file)+" --expect 2xx", "Passed: 2 requests",
		"Left out: b.har#1 (GET /hit, was no response): a file of another site", "Left out: b.har#4 (GET /favicon.ico, was 404)")
	p.wantSeen(t, "GET /|", "GET /logo|")

	// A call that CORS has refused looks the same, and may be the bug.
	refused := entryFor("https://api.example/pay", 0, "x-unknown", "", `,"_resourceType":"fetch"`)
	file = write(t, exportOf(refused, entryFor("https://a.test/", 200, "text/plain", "ok", "")))
	m.want(1, p.replay(file)+" --expect 2xx", "(GET /pay, was no response) was not sent")
}

func TestExportsAsPeopleSaveThem(t *testing.T) {
	const page = "<p>café crème 1</p>"
	m := newMachine(t)
	serve := func(kind, text string) *program {
		return startProgram(t, func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Content-Type", kind)
			fmt.Fprint(w, text)
		})
	}
	toLatin1 := func(s string) string { s, _ = charmap.ISO8859_1.NewEncoder().String(s); return s }
	const html, latin1 = "text/html; charset=utf-8", "text/html; charset=ISO-8859-1"
	entry := entryFor("https://a.test/", 200, html, page, "")
	damaged := strings.Replace(entryFor("https://a.test/a", 200, "image/png", "!", ""), `"text"`, `"encoding":"base64","text"`, 1)
	utf16, err := unicode.UTF16(unicode.LittleEndian, unicode.UseBOM).NewEncoder().String(exportOf(entry))
	check(t, err)
	p := serve(html, page)
	m.want(0, "replay --show "+write(t, exportOf(strings.Replace(entry, `"text":`, `"size":1.0,"text":`, 1))), "Request b.har#1\n")
	for _, text := range []string{utf16, exportOf(entry, damaged), exportOf(entry, entryFor("https://b.test/", 200, html, "", `,"a":"`+"\xe9"+`"`))} {
		m.want(0, p.replay(write(t, text))+" --diff", "no difference in 1 request")
	}
	m.want(1, p.replay(write(t, toLatin1(exportOf(entry))))+" --diff", "not UTF-8")

	for kind, text := range map[string]string{latin1: page, "text/html": `<meta charset="iso-8859-1">` + page} {
		file := write(t, exportOf(entryFor("https://a.test/", 200, kind, text, "")))
		m.want(0, serve(kind, toLatin1(text)).replay(file)+" --diff", "no difference in 1 request")
		changed := serve(kind, toLatin1(strings.Replace(text, "crème 1", "crème 2", 1)))
		m.want(1, changed.replay(file)+" --diff", "crème 2")
		m.want(0, changed.replay(file)+` --diff --ignore crème.\d`)
		m.want(1, serve(kind, text).replay(file)+" --diff", "cafÃ©") // as a browser would show it
	}
}

func TestLimitsOfFiles(t *testing.T) {
	m := newMachine(t)
	const entry = `{"request":{"method":"GET","url":"http://a/"}}`
	for text, want := range map[string]string{
		exportOf(strings.Repeat(entry+",", 50_000) + entry):                           "more than 50000 requests",
		exportOf(`{"request":{"headers":[` + strings.Repeat("{},", 20_000) + "{}]}}"): "more than 10000 items",
	} {
		m.want(1, "replay --to 1 "+write(t, text), want)
	}
	m.want(2, "catch api --count 5001 --save "+write(t, ""), "at most 5000 requests")
}

func TestLargeCatchKeepsItsCredentials(t *testing.T) {
	m, p := newMachine(t), startProgram(t, respond(""))
	caught := make([]exchange, capture.MaxExchanges+1)
	for i := range caught {
		caught[i] = get("/", "")
		caught[i].header += fmt.Sprint("Cookie: s=", i, "\n")
	}
	m.want(0, p.replay(m.save(caught...)+"#1"))
	p.wantSeen(t, "GET / s=0|")
}

func TestRecognizedCredentialsAreMaskedEverywhere(t *testing.T) {
	const secret = "hX7kq2Zp9w"
	post := func(kind, body string) exchange {
		return exchange{line: "POST /a HTTP/1.1", header: "Host: a\nContent-Type: " + kind + "\n", body: body, status: "HTTP/1.1 200 "}
	}
	with := func(e exchange, header, responseHeader string) exchange {
		e.header, e.responseHeader = e.header+header, responseHeader
		return e
	}
	login := post("application/grpc", frame(0, "\x0a\x03ann\x12\x0a"+secret))
	login.line = "POST /shop.Users/Login HTTP/1.1"
	for name, e := range map[string]exchange{
		"path":                  get("/invite/"+secret, "you came with "+secret),
		"later in a path":       get("/password-reset/MQ/"+secret+"/", ""),
		"long token in a path":  get("/s/"+secret+"Lm4Rt8Vb1Nc6", ""),
		"referrer":              with(get("/", ""), "Referer: https://a/reset/"+secret+"\n", ""),
		"known prefix":          post("text/plain", "use ghp_"+secret+"0123456789"),
		"named value":           post("application/json", `[{"name":"password","value":"`+secret+`"}]`),
		"value before its name": post("application/json", `{"value": "`+secret+`", "type": "text", "key": "api_key"}`),
		"PEM":                   post("text/plain", "-----BEGIN RSA PRIVATE KEY-----\n"+secret+"\n-----END RSA PRIVATE KEY-----\n"),
		"PEM in JSON":           post("application/json", `{"a":"-----BEGIN PRIVATE KEY-----\n`+secret+`\n-----END PRIVATE KEY-----\n"}`),
		"protobuf":              login,
		"cookie":                with(get("/", ""), "X-User: "+secret+"\nCookie: a="+secret+"\n", ""),
		"quoted cookie":         with(get("/", ""), "X-User: "+secret+"\nCookie: a=\""+secret+"\"\n", ""),
		"new cookie":            with(get("/"+secret, ""), "", "X-User: "+secret+"\nSet-Cookie: a="+secret+"\n"),
		"from the body":         with(post("application/json", `{"a":"`+secret+`","token":"`+secret+`"}`), "X-User: "+secret+"\n", ""),
		"from the response":     get("/?q="+secret, `{"token":"`+secret+`"}`),
		"basic":                 with(get("/", "wrong: "+secret), "Authorization: Basic YW5uOmhYN2txMlpwOXc=\n", ""),
		"WebSocket":             with(get("/", ""), "Sec-WebSocket-Protocol: bearer, "+secret+"\n", ""),
		"lower-case escape":     with(get("/?a="+secret+"%2f", ""), "X-Api-Key: "+secret+"/\n", ""),
		"escaped space":         with(get("/?a="+secret+"%20b", ""), "X-Api-Key: "+secret+" b\n", ""),
		"short cookie":          with(get("/", ""), "X-User: "+secret[:6]+"\nCookie: a="+secret[:6]+"\n", ""),
	} {
		m, p := newMachine(t), startProgram(t, respond(""))
		file := m.save(e)
		text := read(t, file) + m.want(0, "replay --show") + m.want(0, "replay --show "+file) + m.want(0, "replay --curl")
		if strings.Contains(text, secret[:6]) || strings.Contains(text, "redentials are masked") {
			t.Errorf("%s: the credential is in %s", name, text)
		}
		m.want(0, p.replay(file))
		if seen := fmt.Sprint(p.seen); strings.Contains(seen, "*") {
			t.Errorf("%s: the program got %s", name, seen)
		}
	}
}

func TestCredentialIsMaskedInEveryEntry(t *testing.T) {
	const early, late = "k3y/0f+the-door", "f81d4fae-7dec"
	named, login, body := get("/me", "ok"), get("/login", "ok"), get("/lookup", "ok")
	named.header += "Authorization: Bearer " + late + "\n"
	login.responseHeader = "Set-Cookie: id=" + early + "\n"
	body.header, body.body = body.header+"X-Ref: "+early+"\nContent-Length: 15\n", "["+late+"]"
	m, p := newMachine(t), startProgram(t, respond("ok"))
	file := m.save(get("/cart/"+late, "ok"), get("/new", `{"id":"`+late+`"}`), login, named, get("/a?ref=k3y%2F0f%2Bthe-door", "ok"), body)
	h := inspector.Open(t.Context(), m.dir)
	list, err := h.List(t.Context(), "")
	check(t, err)
	export, err := h.EncodeHAR(render.Map(list.Matches, func(s inspector.Summary) string { return s.ID })...)
	check(t, err)
	for _, path := range []string{file, write(t, string(export))} {
		if text := read(t, path); strings.Contains(text, late) || strings.Contains(text, "the-door") {
			t.Fatalf("the file has a credential:\n%s", text)
		}
		m.want(0, p.replay(path+"#1"))
		p.wantSeen(t, "GET /cart/"+late+"|")
		newMachine(t).want(5, p.replay(path+"#1"), "credentials are masked in the URL")
	}
	m.want(0, p.replay(write(t, strings.ReplaceAll(read(t, file), "/cart/", "/v2/cart/"))+"#1"))
	p.wantSeen(t, "GET /v2/cart/"+late+"|")
	same := startProgram(t, respond(`{"id":"`+late+`"}`))
	newMachine(t).want(0, same.replay(file+"#2")+" --diff", "masked")
	page := `<p>Total 8</p><a href="/cart/` + late + `">Cart</a> or ` + late
	pages := m.save(get("/page", page), named)
	m.want(0, startProgram(t, respond(page)).replay(pages+"#1")+" --diff --baseline recording", "Passed")
	m.want(1, startProgram(t, respond(strings.ReplaceAll(page, "7dec", "7ded"))).replay(pages+"#1")+" --diff", "another masked value")
	m.want(1, startProgram(t, respond(strings.Replace(page, "8", "9", 1))).replay(pages+"#1")+" --diff --baseline recording", "Total 9")
	m.want(1, startProgram(t, respond(`{"id":null}`)).replay(file+"#2")+" --diff --baseline recording", ".id is")
}
