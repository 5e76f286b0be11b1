package requests

import (
	"crypto/rand"
	"encoding/base64"
	"fmt"
	"io"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"trivet/client"
	"trivet/client/capture"
	"trivet/cmd/trivet/internal/cli/intercept"
	"trivet/local/requests/inspector"
)

// wantNoPass runs a command that must fail without the word "Passed".
func (m *machine) wantNoPass(line string, texts ...string) {
	m.T.Helper()
	if out := m.want(1, line, texts...); strings.Contains(out, "Passed") {
		m.T.Errorf("%s printed:\n%s", line, out)
	}
}

// markOwn returns a copy of a file as a catch under "trivet dev" writes it.
func markOwn(t *testing.T, file string) string {
	return write(t, strings.ReplaceAll(read(t, file), `"_trivet": {`, `"_trivet": {"repeats": [],`))
}

func TestFailedRecordingIsNeverSkippedToAPass(t *testing.T) {
	m, p := newMachine(t), startProgram(t, sequence("Content-Type: text/plain|ok"))
	page := entryFor("https://www.shop.test/", 200, "text/plain", "ok", "")
	with := func(entry string) string { return p.replay(write(t, exportOf(page, page, page, entry))) }
	failed := entryFor("https://api.shop.test/total", 500, "text/plain", "no", "")
	for _, check := range []string{" --expect 2xx", " --diff"} {
		m.wantNoPass(with(failed)+check, "Incomplete: b.har#4 (GET /total, was 500) was not sent", "--site api.shop.test")
		m.wantNoPass(with(entryFor("https://api.shop.test/total", 0, "", "", ""))+check, "was no response")
		m.wantNoPass(with(entryFor("https://pay.test/total", 404, "", "", ""))+check, "was 404")
		m.wantNoPass(with(strings.Replace(strings.Replace(failed, "api.", "www.", 1), "GET", "POST", 1))+check, "(POST /total, was 500)")
		m.want(0, with(failed)+check+" --site www.shop.test", "Left out: b.har#4 (GET /total, was 500): --site names another host")
		m.want(0, with(entryFor("https://api.shop.test/old", 302, "", "", ""))+check, "Passed")
	}
	broken := startProgram(t, func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/" {
			w.WriteHeader(http.StatusInternalServerError)
		}
	})
	chart := entryFor("https://www.shop.test/chart.png", 500, "text/plain", "", `,"_resourceType":"image"`)
	m.wantNoPass(broken.replay(write(t, exportOf(page, chart)))+" --expect 2xx", "expected 2xx, now 500")
	m.want(1, with(failed)+" --expect 2xx -o json", `"verdict": "unknown",`+"\n"+`  "sent": 3`, `"verdict": "passed"`)
}

func TestLoginIsNoFix(t *testing.T) {
	const form = `<form><input name="p" type="password"></form>`
	m := newMachine(t)
	for _, c := range []struct {
		path, was, now, expect string
		passes                 bool
	}{
		{path: "/cart", was: "Status: 500|", now: form, expect: "2xx"},
		{path: "/cart", was: "Status: 500|", now: form, expect: "200"},
		{path: "/cart", was: "Status: 403|", now: form, expect: "2xx"},
		{path: "/cart", was: "Status: 500|", now: "Status: 401|", expect: "4xx"},
		{path: "/cart", was: "Status: 500|", now: "Status: 401|", expect: "401", passes: true},
		{path: "/login", was: "Status: 500|", now: form, expect: "2xx", passes: true},
		{path: "/account", was: "Status: 500|", now: `<a href="/logout">` + form, expect: "2xx", passes: true},
	} {
		line := startProgram(t, sequence(c.now)).replay(m.save(record(sequence(c.was), c.path))) + " --expect " + c.expect
		if c.passes {
			m.want(0, line, "Passed")
		} else {
			m.wantNoPass(line, "Not checked: 1 request", "the login has probably expired")
		}
	}
	// The other users of the route say nothing about the one who met the bug.
	file := m.save(record(sequence("ok"), "/cart"), record(sequence("ok"), "/cart"), record(sequence("Status: 500|"), "/cart"))
	m.wantNoPass(startProgram(t, sequence("ok", "ok", form)).replay(file)+" --expect 2xx", "a.har#3 (GET /cart, was 500) could not be checked")
}

func TestMissingStatusIsNoSuccess(t *testing.T) {
	m := newMachine(t)
	m.wantNoPass(startProgram(t, sequence("Content-Type: application/grpc|"+frame(0, ""))).replay(m.save(call("Look")))+" --expect 2xx", "no gRPC status")
	web := post("/shop.Stock/Look", frame(0, ""), "")
	web.header += "Content-Type: application/grpc-web\n"
	for kind, encode := range map[string]func(string) string{
		"application/grpc-web":      func(s string) string { return s },
		"application/grpc-web-text": func(s string) string { return base64.StdEncoding.EncodeToString([]byte(s)) },
	} {
		answer := func(code string) string {
			body := encode(frame(0, "\x08\x01")) + encode(frame(0x80, "grpc-status: "+code+"\r\n"))
			return startProgram(t, sequence("Content-Type: "+kind+"|"+body)).replay(m.save(web)) + " --expect 2xx"
		}
		m.want(0, answer("0"), "Passed")
		m.wantNoPass(answer("13"), "now Internal")
	}
	large := startProgram(t, respond(`{"data":"`+strings.Repeat("a", capture.MaxBody)+`","errors":[{}]}`))
	m.wantNoPass(large.replay(m.save(post("/", `{"query":"{a}"}`, `{"data":1}`)))+" --expect 2xx", "may have GraphQL errors")
}

// The second response to one request would be read as that to the next.
func TestSecondResponseIsNoAnswer(t *testing.T) {
	const failure = "HTTP/1.1 500 No\r\nContent-Length: 0\r\n\r\n"
	for _, failing := range []int{4, 6} {
		// The program sends its second response only once the next request has come, so no pause can reveal it.
		var started atomic.Pointer[scriptedProgram]
		p := startScripted(t, func(n int) (string, bool) {
			all := started.Load().connections()
			if slices.Contains(all[len(all)-1][:len(all[len(all)-1])-1], "GET /2") {
				n-- // it is one response behind, and sends the last when the connection ends
			}
			return map[bool]string{true: failure, false: okResponse}[n == failing], true
		})
		started.Store(p)
		p.farewell.Store(new(okResponse))
		file, _ := exportRequests(t, slices.Repeat([]string{"GET"}, 6)...)
		out := newMachine(t).want(1, "replay --expect 2xx -o jsonl "+file+" --to "+p.address, `"failed":1,`)
		if want := fmt.Sprintf(`"verdict":"failed","request":"b.har#%d"`, failing); !strings.Contains(out, want) {
			t.Errorf("want %s in %s", want, out)
		}
	}
}

func TestRecordingHasAllHeaders(t *testing.T) {
	const policy = "Vary: Cookie|Content-Security-Policy: default-src 'self'|Set-Cookie: theme=dark; HttpOnly|"
	owner, colleague := newMachine(t), newMachine(t)
	file := owner.save(record(sequence("Content-Type: a/b|X-Total-Count: 250|X-Request-Id: 1|Server: a|"+policy+"[]"), "/"))
	for _, m := range []*machine{owner, colleague} {
		diff := func(header string) string {
			return startProgram(t, sequence("Content-Type: a/b|X-Request-Id: 2|Server: b|"+header+"[]")).replay(file) + " --diff"
		}
		m.wantNoPass(diff("X-Total-Count: 1|"),
			`header x-total-count is "250" in the recording and "1"`, "header set-cookie", "header vary", "header content-security-policy")
		m.wantNoPass(diff("X-Total-Count: 250|"+strings.Replace(policy, "; HttpOnly", "", 1)), "header set-cookie.theme.httponly")
		m.want(0, diff("X-Total-Count: 250|"+policy),
			"Excused: header server (it describes the server", "Excused: header x-request-id (", "; 1 with excused differences.")
		m.want(0, diff("X-Total-Count: 250|"+policy)+" -o jsonl", `"excused":[{"field":"header server","rule":"it describes`)
		m.want(0, diff(policy)+" --ignore x-total-count", "Passed")
	}
}

func TestOnlyCacheBustersAreExcused(t *testing.T) {
	const ann, ben = "0b6f3a52-1c1e-4b7e-9d55-3f1a2b4c5d6e", "7c9e6679-7425-40de-944b-e07fc1f90ae7"
	m := newMachine(t)
	diff := func(query string, values ...string) string {
		page := func(value string) http.HandlerFunc { return respond(`{"a":"/avatar.png?` + query + value + `"}`) }
		return startProgram(t, page(values[1])).replay(m.save(record(page(values[0]), "/"))) + " --diff"
	}
	for _, line := range []string{
		diff("user=", ann, ben), diff("", ann, ben), diff("v=", ann, ben), diff("user=", "0a1b2c3d", "ffe0a1b2"),
		diff("order=", "1700000000", "1800000000"), diff("", "ann", "ben"), diff("", "12345678", "12345679"),
	} {
		m.wantNoPass(line, "FAIL  GET /")
	}
	for _, line := range []string{diff("v=", "1", "2"), diff("", "1700000000", "1800000000"), diff("w=9&h=", "0a1b2c3d", "ffe0a1b2")} {
		m.want(0, line, "Excused: .a (a version, time or hash in a link to a static file)")
	}
}

func TestMaskedValuesAreComparedWhereTheyAreKnown(t *testing.T) {
	page := func(room string, balance int) http.HandlerFunc {
		return func(w http.ResponseWriter, _ *http.Request) {
			fmt.Fprintf(w, `{"session":{"room":%q},"token_balance":%d,"csrf_token":%q}`, room, balance, "a1b"+rand.Text())
		}
	}
	owner, same, broken := newMachine(t), startProgram(t, page("hunter-room", 120)), startProgram(t, page("hunter-hall", 0))
	caught := owner.save(record(page("hunter-room", 120), "/"))
	for _, file := range []string{caught, markOwn(t, caught), "last"} {
		owner.want(0, same.replay(file)+" --diff", "Excused: .csrf_token")
		if out := owner.want(1, broken.replay(file)+" --diff", ".session.room ", ".token_balance "); strings.Contains(out, "hunter") {
			t.Errorf("the output has a masked value:\n%s", out)
		}
	}
	newMachine(t).want(0, broken.replay(caught)+" --diff", "masked values not compared in: .csrf_token, .session, .token_balance")
	edited := write(t, strings.Replace(read(t, caught), `{\"session`, `{\"n\":1,\"session`, 1))
	owner.wantNoPass(same.replay(edited)+" --diff", ".n is 1 in the recording and absent")
}

func TestFieldThatBeginsToVaryIsNoPass(t *testing.T) {
	const id = "0b6f3a52-1c1e-4b7e-9d55-3f1a2b4c5d6e"
	var served atomic.Int64
	page := func(format string) http.HandlerFunc {
		return func(w http.ResponseWriter, _ *http.Request) {
			n := served.Add(1)
			fmt.Fprint(w, strings.NewReplacer("COUNT", fmt.Sprint(n), "UUID", fmt.Sprintf("%s%012x", id[:24], n)).Replace(format))
		}
	}
	m := newMachine(t)
	diff := func(was, now string, paths ...string) string {
		var caught []exchange
		for _, path := range paths {
			caught = append(caught, record(page(was), path))
		}
		return startProgram(t, page(now)).replay(markOwn(t, m.save(caught...))) + " --diff"
	}
	const constant, counter, owner, fresh = `{"n":1000}`, `{"n":COUNT}`, `{"id":"` + id + `"}`, `{"id":"UUID"}`
	m.wantNoPass(diff(constant, counter, "/"), ".n varies in your build, and nothing shows that it did before", "add --ignore")
	m.wantNoPass(diff(constant, counter, "/", "/"), ".n was 1000 before your change")
	m.wantNoPass(diff(constant, counter, "/a/1", "/a/2", "/a/3", "/a/4", "/a/5"), ".n varies in your build")
	m.wantNoPass(diff(owner, fresh, "/a/1", "/a/2"), ".id varies in your build")
	m.wantNoPass(diff(owner, fresh, "/a/"+id), ".id varies in your build")
	m.want(0, diff(counter, counter, "/", "/"), "compared loosely: .n")
	m.want(0, diff(counter, counter, "/")+" --ignore n", "Passed")
	m.want(0, diff(counter, counter, "/a/1", "/a/2", "/a/3", "/a/4", "/a/5"), "Excused: .n (it rises")
	m.want(0, diff(fresh, fresh, "/"), "Excused: .id (it looks random")
}

func TestMostRequestsMustBeChecked(t *testing.T) {
	m, p := newMachine(t), startProgram(t, respond("ok"))
	read, written := record(respond("ok"), "/"), post("/orders", "", "ok")
	file := m.save(append(slices.Repeat([]exchange{written}, 9), read)...)
	m.wantNoPass(p.replay(file)+" --diff", "most requests could not be checked", "9 not checked")
	m.wantNoPass(p.replay(file)+" --expect 2xx", "most requests could not be checked")
	m.want(0, p.replay(file)+" --diff --writes", "no difference in 10 requests")
	m.want(0, p.replay(m.save(read, read, written))+" --diff", "possible writes: POST /orders", "1 not checked")

	// No other request stands in for one whose body was not compared.
	large := strings.Repeat("a", capture.MaxBody+1)
	m.wantNoPass(startProgram(t, sequence("ok", "ok", large)).replay(m.save(read, read, get("/", large)))+" --diff", "a.har#3 (GET /, was 200) could not")
}

func TestStaleBaselineHidesNoFailure(t *testing.T) {
	m := newMachine(t)
	file := m.save(get("/a/1", ""), get("/a/2", ""), get("/a/3", ""))
	serve := func(status int) *program {
		return startProgram(t, func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path == "/a/3" {
				w.WriteHeader(status)
			}
		})
	}
	m.wantNoPass(serve(500).diff(file, serve(404)), "status is 404 in the baseline and 500 in your build")
}

func TestUserSaysWhatIsSecret(t *testing.T) {
	const route = "/api/v2/eBikeAkku625WhKompatibilitaet"
	owner, colleague := newMachine(t), newMachine(t)
	owner.masking = capture.Masking{Fields: []string{"passwort", "contraseña"}, Routes: []string{"GET " + route, "/reset/übersicht/{id}"}}
	const body = `{"neuesPasswort":"hunter-1","contraseña":"hunter-2"}`
	p := startProgram(t, respond(body))
	file := owner.save(record(respond(body), route), record(respond(body), "/reset/%C3%BCbersicht/7"))
	out := colleague.want(0, p.replay(file)+" --diff", "no difference in 2 requests") + colleague.want(0, p.replay(file+"#1"))
	p.wantSeen(t, "GET "+route+"|", "GET /reset/%C3%BCbersicht/7|", "GET "+route+"|")

	login := post("/login?PASSWORT=hunter-3", "contrase%C3%B1a=hunter-4&name=ann", "")
	login.header += "X-Passwort: hunter-5\n"
	other := owner.save(login, get("/reset/%C3%BCbersicht/hunter-6aB3", ""))
	out += read(t, file) + read(t, other) + owner.want(0, p.replay(other+"#1")+" -o json") + owner.want(0, "replay --show") + owner.want(0, "replay --list")
	p.wantSeen(t, "POST /login?PASSWORT=hunter-3|"+login.body)
	// Whoever edits the file cannot have the real values shown.
	edited := strings.NewReplacer(`"passwort"`, `"x"`, "name=ann", "name=ben").Replace(read(t, other))
	out += owner.want(0, p.replay(write(t, edited)+"#1")+" -o json")
	if i := strings.Index(out, "hunter"); i >= 0 {
		t.Errorf("a credential is shown in %.200q", out[max(0, i-100):])
	}
}

func TestProjectFileNamesSecrets(t *testing.T) {
	app := newMachine(t).NewApp(io.Discard, io.Discard)
	t.Chdir(t.TempDir())
	check(t, os.WriteFile("trivet.yaml", []byte("workload: other\nenv: {A: b}\nmask: [passwort]\n"), 0o600))
	names, err := new(intercept.ProjectOptions).ReadMask(app)
	if err != nil || !slices.Equal(names, []string{"passwort"}) {
		t.Errorf("the names are %q, %v", names, err)
	}
	check(t, os.WriteFile("trivet.yaml", []byte("mask: ${API_KEY}\n"), 0o600))
	if _, err := new(intercept.ProjectOptions).ReadMask(app); !strings.Contains(fmt.Sprint(err), "must not refer to a credential") {
		t.Errorf("with a variable, the error is %v", err)
	}
}

func TestNoAdviceToReplayWhatCannotBe(t *testing.T) {
	failed := inspector.Detail{Summary: inspector.Summary{Method: "POST", Status: 500}}
	truncated := failed
	truncated.Unreplayable = "the request body was truncated at 1 MiB"
	s := saver{path: "a.har", file: &inspector.HARFile{Count: 1}}
	s.note(truncated)
	if advice := s.suggestCheck(client.Catch{}); advice != "" {
		t.Errorf("the advice is %q, want none", advice)
	}
	s.file.Count++
	s.note(failed)
	if advice := s.suggestCheck(client.Catch{}); !strings.Contains(advice, "a.har#2") {
		t.Errorf("the advice is %q, want one for the second request", advice)
	}
}
